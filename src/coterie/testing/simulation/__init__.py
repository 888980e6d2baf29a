r"""A deterministic simulator: many hosts in one OS process, in virtual time, with injected faults.

One simulation is called a universe. A single seed decides every fault and every random choice in it, so the
same seed always reproduces the same universe. To run one universe in this process:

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

To run many universes, each in its own process, and shrink a failure to a small case that reproduces on any
machine:

    target = Target("scenarios.py:main")
    for result in explore_pinned(target, (UniverseRequest(seed=seed) for seed in range(500)), jobs=2):
        if result.verdict is Verdict.VIOLATED:
            shrunk = shrink(lambda request: run_pinned(target, request), result)
            print(shrunk.result.message, *shrunk.result.fired, shrunk.result.edits.to_json(), sep="\n")

Start with `world` and `tape`:

* `world`: the operations that a test can perform on hosts and on the network.
* `tape`: turns a seed into labelled streams of random choices, which shrinking can edit.
* `storms` and `faults`: when faults are injected, and what each class of fault does.
* `loop`: virtual time, the order of callbacks, and the process that each callback belongs to.
* `host`: a host's simulated clocks, entropy, files and modules, and the operations that are refused.
* `network`: sockets, TCP, UDP and the links between hosts. Transports and TLS are asyncio's own.
* `universes`: runs many universes, in forked processes or under pytest, and shrinks failures.
* `nodes` and `standin`: Coterie nodes as processes on simulated hosts, and a simulated engine for them.
* `program`: runs a whole app under faults, and checks its guarantees.
* `diagram`: draws a universe as an HTML page.
* `database`: PostgreSQL, SQLite and Redis for the app's own data.
"""

from . import faults as faults
from .errors import BudgetExhausted, Deadlock, ProcessFailed, Refused, SimulationError
from .host.process import Host, Process
from .network.links import Conditions, Cut
from .storms import Fired, Storm
from .tape import Edit, Edits, Tape
from .trace import TraceEvent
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
    "Cut",
    "Deadlock",
    "Edit",
    "Edits",
    "Fired",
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
    "Storm",
    "Tape",
    "Target",
    "TraceEvent",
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
