"""Many hosts in one OS process, in virtual time, under faults that one seed decides and repeats.

One universe, in this process:

    async def main(world: World) -> None:
        await world.start("a", serve)                      # a coroutine function, or "module:function"
        reader, writer = await asyncio.open_connection("a", 8080)
        world.partition({"a"}, {"b", "c"}); world.heal()
        world.kill("a"); world.restart("a")                # no `finally` runs
        world.pause("a", 12.0); world.clock("a", offset_s=5, drift_ppm=200)
        world.link("a", "b", latency_s=(0.001, 0.01), loss=0.05)
        async with world.storm(60.0):                      # faults drawn from the tape, undone at the end
            await world.wait("client")

    run(main, seed=7)

Many universes, each in a process of its own. One that fails repeats anywhere, and is made small:

    target = Target("scenarios.py:main")
    for result in explore_pinned(target, (Request(seed=seed) for seed in range(500)), jobs=2):
        if result.verdict is Verdict.VIOLATED:
            shrunk = shrink(lambda request: run_pinned(target, request), result)
            print(shrunk.result.message, *shrunk.result.fired, shrunk.result.edits.to_json(), sep="\\n")

Where things are:

* `tape`: a seed becomes decisions. `world`: what a test can do to hosts.
* `storms`: when faults happen. `faults`: what they do.
* `loop`: virtual time, the order of callbacks, and the process that each belongs to.
* `host`: what a program finds on its host: clocks, entropy, files, modules, and what is refused.
* `network`: sockets, TCP, UDP and the links between hosts. Transports and TLS are asyncio's own.
* `universes`: running many, in forked processes and under pytest, and making one that fails small.
* `nodes` and `standin`: Coterie's nodes as processes of hosts, and an engine for them.
* `program`: a whole app under faults, held to what its blocks promise. `diagram` draws a universe.
"""

from . import faults as faults
from .errors import BudgetExhausted, Deadlock, ProcessFailed, Refused, SimulationError
from .host.process import Host, Process
from .network.links import Conditions
from .tape import Edit, Edits, Tape
from .universes.decorator import universe
from .universes.fork_server import Target, explore_pinned, run_pinned
from .universes.forks import explore, run_forked
from .universes.shrink import Shrunk, shrink
from .universes.universe import (
    Inconclusive,
    Result,
    Scenario,
    UniverseRequest,
    UniverseSettings,
    Verdict,
    Violation,
    run_universe,
)
from .world import Members, World, run

__all__ = [
    "BudgetExhausted",
    "Conditions",
    "Deadlock",
    "Edit",
    "Edits",
    "Host",
    "Inconclusive",
    "Members",
    "Process",
    "ProcessFailed",
    "Refused",
    "Result",
    "Scenario",
    "Shrunk",
    "SimulationError",
    "Tape",
    "Target",
    "UniverseRequest",
    "UniverseSettings",
    "Verdict",
    "Violation",
    "World",
    "explore",
    "explore_pinned",
    "run",
    "run_forked",
    "run_pinned",
    "run_universe",
    "shrink",
    "universe",
]
