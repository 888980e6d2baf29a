"""Growth: what one node asks of the engine and of the others, in clusters of several sizes.

The nodes are simulated, so these are counts: the same on every machine and at every run. They are taken at
the ports. What an engine does to serve a watch or a wait is not among them.

    python -m benchmarks.cluster.growth --sizes 10,1000 --idle-s 20  # takes 15 minutes, and 8 GB
    python -m benchmarks.cluster.growth --sizes 30 --details         # who asks for what
"""

import argparse
import asyncio
import gc
import logging
import re
import sys
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import aclosing
from functools import partial
from typing import Any

from msgspec.structs import replace

from coterie._core.node import Ports
from coterie._core.ports.store import ChangeBatch, Commit
from coterie.testing.simulation import Members, World
from coterie.testing.simulation import run as simulate
from coterie.testing.simulation.nodes import HostWatcher, connected, run_node
from coterie.testing.simulation.standin import StandIn

from .._harness import Goal, Row, Sample, compare, main
from ._shop import program

TITLE = "Growth: operations and messages of one node, by the size of the cluster"
SIZES = (10, 30, 100)
KINDS = OPERATIONS, CHANGES, MESSAGES = "operations", "watched changes", "messages"
LEASE_S = 10.0
START = "all start at once"
START_S = 10
START_ORDERS = 10
"""So many orders are placed while all nodes start."""
IDLE_S = 60
"""Every chore has its turn within this time."""
WORK_S = 10
RESTARTS = 3
RESTART_S = 3
"""A rolling restart replaces one node in this time, whatever the size of the cluster."""
MAX_EVENTS = 10**9

Counts = Counter[tuple[str, str]]
"""By kind, and by what was asked for."""


class _Counted:
    """A port that counts the calls of some methods."""

    def __init__(self, port: object, counts: Counts, kind: str, methods: str) -> None:
        self._port, self._counts, self._kind, self._methods = port, counts, kind, methods.split()

    def __getattr__(self, name: str) -> Any:
        found = getattr(self._port, name)
        return partial(self._call, name, found) if name in self._methods else found

    def _call(
        self, name: str, method: Callable[..., object], *arguments: object, **options: object
    ) -> object:
        self._counts[self._kind, f"{name} {_area(arguments[0]) if arguments else ''}"] += 1
        return method(*arguments, **options)


class _Store(_Counted):
    async def watch(self, prefix: str) -> AsyncIterator[ChangeBatch]:
        self._counts[OPERATIONS, f"watch {_area(prefix)}"] += 1
        async with aclosing(self.__getattr__("watch")(prefix)) as batches:
            async for batch in batches:
                self._counts.update((CHANGES, _area(change.key)) for change in batch.changes)
                yield batch


class _Wire(_Counted):
    def connect(self, address: str) -> _Counted:
        channel = self.__getattr__("connect")(address)
        return _Counted(channel, self._counts, MESSAGES, "request stream datagram")


def _area(subject: object) -> str:
    """Return what a key, a commit, a topic or a target is about, without numbers and ids."""
    if isinstance(subject, Commit):
        subject = subject.puts[0].key if subject.puts else "".join(subject.deletes[:1])
    parts = subject.removeprefix("shop/").split("/") if isinstance(subject, str) else []
    return re.sub(r"\d+", "", "/".join(parts[: 3 if "group" in parts else 1 if "member" in parts else 2]))


def _counted(counts: Counts, ports: Ports) -> Ports:
    return replace(
        ports,
        store=_Store(ports.store, counts, OPERATIONS, "get scan commit grant renew revoke"),
        log=_Counted(ports.log, counts, OPERATIONS, "create topics append read wait bounds trim"),
        wire=_Wire(ports.wire, counts, MESSAGES, ""),
    )


def measure(
    size: int,
    *,
    topics: int = 2,
    workflows: int = 2,
    idle_s: float = IDLE_S,
    only_idle: bool = False,
    details: bool = False,
) -> dict[str, Counts]:
    """Return by phase what one of `size` nodes does in a second, on average.

    Raises `RuntimeError` unless each piece of each order is done exactly once.
    """
    app, order, effects = program(topics, workflows)
    counts, phases = Counts(), dict[str, Counts]()
    node = partial(run_node, lease_s=LEASE_S, watch=HostWatcher(ports=partial(_counted, counts)))

    async def phase(name: str, seconds: float, *work: Awaitable[object]) -> None:
        counts.clear()
        await asyncio.gather(asyncio.sleep(seconds), *work)
        phases[name] = Counter({what: count / seconds / size for what, count in counts.items()})
        if details:
            _explain(f"{size} nodes, {name}", phases[name])

    async def order_evenly(engine: StandIn, numbers: range, seconds: float) -> None:
        async with connected(engine, app), asyncio.TaskGroup() as orders:
            for number in numbers:
                orders.create_task(order(number))  # type: ignore[arg-type]
                await asyncio.sleep(seconds / len(numbers))

    async def restart(members: Members) -> None:
        for name in members.first[-RESTARTS:]:
            members.leave(name, for_good=True)
            await asyncio.sleep(RESTART_S / 2)
            members.join()
            await asyncio.sleep(RESTART_S / 2)

    async def scenario(world: World) -> None:
        engine = StandIn(world)
        await engine.start()
        members = Members(world, size, node, engine, app)
        early = () if only_idle else (order_evenly(engine, range(-START_ORDERS, 0), 0.1),)
        await phase(START, START_S, members.start(), *early)
        await phase("idle", idle_s)
        if only_idle:
            return
        members.join()
        await phase("one node joins", RESTART_S)
        await phase("rolling restart", RESTARTS * RESTART_S, restart(members))
        await phase("one order a node", WORK_S, order_evenly(engine, range(size), WORK_S / 2))
        async with connected(engine, app):
            done = await asyncio.gather(*map(effects, range(-START_ORDERS, size)))
        if wrong := [each for each in done if set(each) != {1}]:
            raise RuntimeError(
                f"among {size} nodes, {len(wrong)} orders were not done exactly once: {wrong[:5]}"
            )

    logging.disable(logging.WARNING)
    try:
        simulate(scenario, seed=1, max_events=MAX_EVENTS)
    finally:
        logging.disable(logging.NOTSET)
    return phases


def _sample(counts: Counts, kind: str) -> list[Sample]:
    return [Sample(max(0.001, sum(count for (of, _), count in counts.items() if of == kind)))]


def _explain(name: str, counts: Counts) -> None:
    for kind in KINDS:
        most = [f"{what} {count:.2f}" for (of, what), count in counts.most_common() if of == kind]
        sys.stderr.write(f"{name}: {_sample(counts, kind)[0].value:.2f} {kind}: {', '.join(most[:12])}\n")


def run(
    quick: bool, sizes: Sequence[int] = (), *, idle_s: float = IDLE_S, details: bool = False
) -> list[Row]:
    """Measure one idle node of a large app, and then clusters of several `sizes`."""
    alone = {"30 topics, 50 workflows": measure(1, topics=30, workflows=50, only_idle=True, details=details)}
    sizes = sizes or SIZES[: 2 if quick else None]
    clusters = {f"{size} nodes": measure(size, idle_s=idle_s, details=details) for size in sizes}
    samples = {name: _sample(phases["idle"], OPERATIONS) for name, phases in alone.items()}
    rows = compare(f"idle and alone: {OPERATIONS}", samples, goals=[Goal(next(iter(alone)), at_most=2)])
    smallest, *others = clusters
    goals = [Goal(name, of=smallest, at_most=2) for name in others]
    for phase in clusters[smallest]:
        for kind in KINDS:
            samples = {name: _sample(phases[phase], kind) for name, phases in clusters.items()}
            must_grow = (phase, kind) == (START, CHANGES)  # Each node has to learn of all others.
            rows += compare(f"{phase}: {kind}", samples, goals=() if must_grow else goals)
    return rows


if __name__ == "__main__":
    parser = argparse.ArgumentParser(add_help=False)
    parser.add_argument("--sizes", type=lambda text: [*map(int, text.split(","))], default=())
    parser.add_argument("--idle-s", type=float, default=IDLE_S)
    parser.add_argument("--details", action="store_true")
    options, rest = parser.parse_known_args()
    gc.set_threshold(200_000)  # Otherwise, looking through all nodes for garbage takes much of the time.
    main(TITLE, partial(run, sizes=options.sizes, idle_s=options.idle_s, details=options.details), rest)
