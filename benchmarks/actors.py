"""Actors against plain services, with the caller and each node in a process of its own, on SQLite.

    python -m benchmarks.actors [--quick] [--json]

`read`: an actor returns its state. `service` returns a constant, and `service + map` reads a strong map,
which is what a service must do to give the same answer. `write`: an actor adds to its state. `service + map`
updates a map, and `idempotent` also makes a retry safe, as an actor does. Each caller has its own key, except
in `one hot key`. `activation`: each call goes to an actor that has a saved state and is not in memory.
Growth with nodes shows only on a machine with a core for each process.

The rows marked `published` are not measured here. They come from other machines and workloads, and show only
the order of magnitude:

* Dapr 1.0 at a fixed rate, which is not its maximum, on Kubernetes nodes with 4 cores and mutual TLS:
  https://docs.dapr.io/operations/performance-and-scalability/perf-actors-activation
* Orleans on one server with 8 cores, by an old rule of thumb of its community:
  https://github.com/OrleansContrib/DesignPatterns
"""

from __future__ import annotations

import asyncio
import itertools
import sys
from collections.abc import Awaitable, Callable, Mapping
from contextlib import ExitStack
from functools import partial
from tempfile import TemporaryDirectory

from coterie import App, Node, NodeConfig, StrongMap
from coterie._core.kernel import Runtime
from coterie.actors import Actor, actor
from coterie.actors.admin import actors
from coterie.services import Policy, client, idempotent, service, set_defaults

from ._harness import Goal, Row, Sample, compare, loop_factory, main, take_turns, worker
from .nodes import rate

__all__ = ["TITLE", "run"]

TITLE = "Actors against plain services, over TCP and on SQLite"
STORED = 20_000
DAPR = "Dapr 1.0, published (fixed rate)", Sample(500, p99_ms=6.2)
ORLEANS = "Orleans, published (rule of thumb)", Sample(10_000)
Call = Callable[[str], Callable[[], Awaitable[object]]]
"""Returns the call for a key."""

app = App("bench")
set_defaults(app, policy=Policy(timeout_s=60))
counts = app.map("counts", int)


@service(app)
class Plain:
    async def constant(self, key: str) -> int:
        return 0

    async def read(self, key: str) -> int:
        return await counts.get(key, 0)

    async def add(self, key: str) -> int:
        return await counts.update(key, lambda n: n + 1, default=0)

    @idempotent
    async def add_once(self, key: str) -> int:
        return await self.add(key)


@actor(app, max_active=STORED // 2)
class Count(Actor[int]):
    async def read(self) -> int:
        return self.state

    async def add(self) -> int:
        self.state += 1
        return self.state


plain, count = client(app, Plain), client(app, Count)
READS: Mapping[str, Call] = {
    "service": lambda key: partial(plain.constant, key),
    "service + map": lambda key: partial(plain.read, key),
    "actor": lambda key: count.for_key(key).read,
}
WRITES: Mapping[str, Call] = {
    "service + map": lambda key: partial(plain.add, key),
    "idempotent": lambda key: partial(plain.add_once, key),
    "actor": lambda key: count.for_key(key).add,
}


async def balanced(runtime: Runtime, nodes: int) -> None:
    """Wait until each node has its share."""
    async with asyncio.timeout(60):
        while True:
            [found] = (await actors(runtime)).types
            if [each.partitions for each in found.nodes] == [found.partitions // nodes] * nodes:
                return
            await asyncio.sleep(0.05)


async def fill() -> None:
    """Save the states that `activation` loads."""
    for first in range(0, STORED, 200):
        await asyncio.gather(
            *(app.declared(StrongMap)["Count"].put(f"s{n}", n) for n in range(first, first + 200))
        )


def run(quick: bool = False) -> list[Row]:
    """Measure one node, and then two and four."""
    rounds, seconds = (2, 0.15) if quick else (5, 0.35)
    with ExitStack() as stack:
        runner = stack.enter_context(asyncio.Runner(loop_factory=loop_factory))
        url = f"sqlite:///{stack.enter_context(TemporaryDirectory())}/actors.db"
        stack.enter_context(worker("actors", "--node", url))
        connecting = app.connect(url)
        runtime = runner.run(connecting.__aenter__()).runtime
        stack.callback(lambda: runner.run(connecting.__aexit__(None, None, None)))
        runner.run(balanced(runtime, 1))
        runner.run(fill())

        def measure(calls: Mapping[str, Call], in_flight: int) -> dict[str, list[Sample]]:
            def sample(call: Call) -> Sample:
                return runner.run(rate([call(f"k{n}") for n in range(in_flight)], seconds))

            return take_turns({name: partial(sample, call) for name, call in calls.items()}, rounds=rounds)

        rows = []
        for (part, calls), in_flight in itertools.product((("write", WRITES), ("read", READS)), (1, 64)):
            goals = [Goal("actor", of=name, at_least=0.7) for name in calls if name != "actor"]
            samples = measure(calls, in_flight)
            if (part, in_flight) == ("read", 64):
                samples[ORLEANS[0]] = [ORLEANS[1]] * rounds
            rows += compare(part, samples, in_flight=in_flight, goals=goals)
        hot: dict[str, Call] = {"64 actors": WRITES["actor"], "one actor": lambda _: WRITES["actor"]("hot")}
        rows += compare("write, one hot key", measure(hot, 64), in_flight=64)
        keys = itertools.cycle([f"s{n}" for n in range(STORED)])
        cold = measure({"actor": lambda _: lambda: count.for_key(next(keys)).read()}, 64)
        cold[DAPR[0]] = [DAPR[1]] * rounds
        rows += compare("activation", cold, in_flight=64, goals=[Goal("actor", at_least=10_000)])
        growth = {}
        for nodes in (1, 2, 4):
            for _ in range(nodes // 2):
                stack.enter_context(worker("actors", "--node", url))
            runner.run(balanced(runtime, nodes))
            growth[f"nodes: {nodes}"] = measure({"read": READS["actor"], "write": WRITES["actor"]}, 256)
        for part in ("read", "write"):
            rows += compare(
                f"{part}, more nodes", {name: each[part] for name, each in growth.items()}, in_flight=256
            )
    return rows


async def serve(url: str) -> None:
    """Run a node until it is killed."""
    await Node(app, NodeConfig(engine=url, http="off")).start()
    sys.stdout.write("ready\n")
    sys.stdout.flush()
    await asyncio.Event().wait()


if __name__ == "__main__":
    if sys.argv[1:2] == ["--node"]:
        with asyncio.Runner(loop_factory=loop_factory) as node_runner:
            node_runner.run(serve(sys.argv[2]))
    else:
        main(TITLE, run)
