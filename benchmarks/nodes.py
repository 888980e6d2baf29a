"""How an engine scales with the number of nodes that write.

    python -m benchmarks.nodes [--quick] [--json]

PostgreSQL, whose commits take 5 ms, as with a standby. 1, 4 and 16 nodes write at the same time, each with an
engine of its own; `raw` has as many plain connections, each with one statement after the other. `own keys`:
each node writes a key that no other one writes. `two own keys`: it reads two and writes both, if they are as
they were. `beside a hot key`: as `own keys`, while each node also writes a key that all write, compared
with one that writes a second key of its own instead.
"""

from __future__ import annotations

import asyncio
import sys
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack
from typing import Any

from lab import servers as lab

from coterie._core.node.engines import open_engine
from coterie._core.ports.store import Check, Commit, Put, Store, version_of
from coterie._core.ports.system import SystemClock, SystemEntropy

from ._harness import Goal, Row, Sample, compare, loop_factory, main, take_turns

__all__ = ["TITLE", "run"]

TITLE = "More nodes on one engine: PostgreSQL with commits of 5 ms"
SLOW = {"commit_delay": "5000", "commit_siblings": "0", "max_connections": "400"}
TABLE = "CREATE TABLE plain (key text PRIMARY KEY, value bytea, version bigint NOT NULL DEFAULT 1)"
UPSERT = (
    "INSERT INTO plain VALUES ($1, $2) ON CONFLICT (key)"
    " DO UPDATE SET value = excluded.value, version = plain.version + 1"
)
VALUE = b"v" * 100
HOT = "hot"

Work = Callable[[], Awaitable[object]]


async def rate(works: Sequence[Work], seconds: float, beside: Sequence[Work] = ()) -> Sample:
    """Return how often `works` are done a second, all at once. Those of `beside` run too, uncounted."""
    clock = time.perf_counter
    latencies_s: list[float] = []
    began = clock()

    async def repeat(work: Work, count: Callable[[float], None]) -> None:
        while (start := clock()) < began + seconds:
            await work()
            count(clock() - start)

    await asyncio.gather(
        *(repeat(work, latencies_s.append) for work in works),
        *(repeat(work, lambda _: None) for work in beside),
    )
    return Sample.of(len(latencies_s) / (clock() - began), latencies_s)


def put(store: Store, key: str) -> Work:
    """Return what writes one key through an engine."""
    return lambda: store.commit(Commit((Put(key, VALUE),)))


def both(store: Store, keys: Sequence[str]) -> Work:
    """Return a transaction over two keys through an engine."""

    async def work() -> None:
        found = await asyncio.gather(*(store.get(key) for key in keys))
        checks = tuple(Check(key, version_of(entry)) for key, entry in zip(keys, found, strict=True))
        await store.commit(Commit(tuple(Put(key, VALUE) for key in keys), (), checks))

    return work


def upsert(connection: Any, key: str) -> Work:
    """Return what writes one key by hand."""
    return lambda: connection.execute(UPSERT, key, VALUE)


def both_by_hand(connection: Any, keys: Sequence[str]) -> Work:
    """Return a transaction over two keys by hand."""

    async def work() -> None:
        async with connection.transaction():
            await connection.fetch("SELECT * FROM plain WHERE key = ANY($1) ORDER BY key FOR UPDATE", keys)
            for key in keys:
                await connection.execute(UPSERT, key, VALUE)

    return work


async def open_all(stack: AsyncExitStack, url: str, nodes: int) -> tuple[list[Store], list[Any]]:
    """Return the stores of as many engines, and as many plain connections."""
    import asyncpg

    stores, connections = [], []
    for _ in range(nodes):
        engine = await open_engine(url, clock=SystemClock(), entropy=SystemEntropy())
        stack.push_async_callback(engine.close)
        assert engine.store is not None
        stores.append(engine.store)
        connections.append(await asyncpg.connect(url.partition("?")[0]))
        stack.push_async_callback(connections[-1].close)
    return stores, connections


def postgres(runner: asyncio.Runner, *, quick: bool) -> list[Row]:
    """Measure nodes that write side by side."""
    rounds, seconds = (2, 0.7) if quick else (5, 1.5)
    rows = []
    cluster = lab.start("postgres", settings=SLOW)
    runner.run(cluster.__aenter__())
    try:
        for nodes in (1, 4, 16):
            stack = AsyncExitStack()
            stores, connections = runner.run(open_all(stack, cluster.url, nodes))
            if nodes == 1:
                runner.run(connections[0].execute(TABLE))
            keys = [(f"key-{number}", f"other-{number}") for number in range(nodes)]
            hand, ours = list(zip(connections, keys, strict=True)), list(zip(stores, keys, strict=True))
            own = [put(store, key) for store, (key, _) in ours]
            parts: dict[str, dict[str, tuple[list[Work], list[Work]]]] = {
                "own keys": {
                    "raw": ([upsert(each, key) for each, (key, _) in hand], []),
                    "coterie": (own, []),
                },
                "two own keys": {
                    "raw": ([both_by_hand(each, pair) for each, pair in hand], []),
                    "coterie": ([both(store, pair) for store, pair in ours], []),
                },
            }
            if nodes > 1:
                second = [put(store, other) for store, (_, other) in ours]
                hot = [put(store, HOT) for store in stores]
                parts["own keys beside a hot key"] = {"no hot key": (own, second), "coterie": (own, hot)}
            for part, candidates in parts.items():
                turns = {
                    name: lambda works=works, beside=beside: runner.run(rate(works, seconds, beside))
                    for name, (works, beside) in candidates.items()
                }
                goal = Goal("coterie", of=next(iter(candidates)), at_least=0.9)
                samples = take_turns(turns, rounds=rounds)
                rows += compare(f"postgres, {nodes} nodes: {part}", samples, in_flight=nodes, goals=[goal])
            runner.run(stack.aclose())
    finally:
        runner.run(cluster.__aexit__(None, None, None))
    return rows


def run(quick: bool = False) -> list[Row]:
    """Measure PostgreSQL."""
    with asyncio.Runner(loop_factory=loop_factory) as runner:
        return postgres(runner, quick=quick)


if __name__ == "__main__":
    main(TITLE, run, sys.argv[1:])
