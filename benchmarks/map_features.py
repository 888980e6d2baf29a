"""Batches, expiry, indexes, counters and caches of strong maps, on SQLite.

    python -m benchmarks.map_features [--quick] [--json]

Each feature runs next to the raw Store, and next to what a program would do without the feature. For a
time to live, the raw commit writes two keys. For an index, it also reads and checks the entry.
"""

from __future__ import annotations

import asyncio
import itertools
import sys
import time
from collections.abc import Awaitable, Callable
from functools import partial

from coterie import App
from coterie.ports.store import Check, Commit, Put, Store, version_of
from coterie.testing import Cluster

from ._harness import Goal, Row, Sample, compare, loop_factory, main, take_turns

__all__ = ["TITLE", "run"]

TITLE = "Batches, expiry, indexes, counters and caches"
Operation = Callable[[int], Awaitable[object]]
_ENTRIES = 5000
_BATCH = {f"b{n}": n for n in range(100)}
_numbers = itertools.count(_ENTRIES)

app = App("bench")
plain, indexed, unique, searched = (app.map(name, int) for name in ("plain", "indexed", "unique", "searched"))
indexed.index("value", lambda value: value)
unique.index("value", lambda value: value, unique=True)
by_value = searched.index("value", lambda value: value)
total = app.counter("total")
cache = searched.cache(max_staleness_s=5)


async def _rate(operation: Operation, in_flight: int, seconds: float) -> Sample:
    began, latencies_s = time.perf_counter(), list[float]()

    async def repeat() -> None:
        while (now := time.perf_counter()) < began + seconds or not latencies_s:
            await operation(next(_numbers))
            latencies_s.append(time.perf_counter() - now)

    await asyncio.gather(*(repeat() for _ in range(in_flight)))
    return Sample.of(len(latencies_s) / (time.perf_counter() - began), latencies_s)


async def _each(operation: Callable[[str], Awaitable[object]]) -> None:
    for key in _BATCH:
        await operation(key)


async def _scan_for(n: int) -> list[str]:
    return [item.key async for item in searched.scan() if item.value == n % _ENTRIES]


def _parts(store: Store) -> dict[tuple[str, int], tuple[Goal | None, dict[str, Operation]]]:
    def raw_put(n: int) -> Awaitable[int]:
        return store.commit(Commit((Put(f"raw/{n}", b"1"),)))

    def raw_pair(n: int, *checks: Check) -> Awaitable[int]:
        return store.commit(Commit((Put(f"raw/{n}", b"1"), Put(f"record/{n}", b"")), (), checks))

    async def raw_indexed(n: int) -> int:
        return await raw_pair(n, Check(f"raw/{n}", version_of(await store.get(f"raw/{n}"))))

    def raw_get(_: object) -> Awaitable[object]:
        return store.get("bench/map/searched/1")

    return {
        ("put", 64): (None, {
            "raw": raw_put,
            "plain": lambda n: plain.put(str(n), n),
        }),
        ("put with ttl_s", 64): (None, {
            "raw": raw_pair, "ttl_s": lambda n: plain.put(str(n), n, ttl_s=3600),
        }),
        ("indexed put", 64): (None, {
            "raw": raw_indexed,
            "index": lambda n: indexed.put(str(n), n),
            "unique index": lambda n: unique.put(str(n), n),
        }),
        ("write 100 entries", 1): (Goal("put_many", "loop", at_least=5), {
            "raw": lambda _: store.commit(Commit(tuple(Put(key, b"1") for key in _BATCH))),
            "put_many": lambda _: plain.put_many(_BATCH),
            "loop": lambda n: _each(partial(plain.put, value=n)),
        }),
        ("read 100 entries", 1): (Goal("get_many", "loop", at_least=0.8), {
            "raw": lambda _: _each(raw_get),
            "get_many": lambda _: plain.get_many(_BATCH),
            "loop": lambda _: _each(plain.get),
        }),
        (f"find 1 of {_ENTRIES:,}", 1): (Goal("index", "scan", at_least=20), {
            "raw": raw_get, "index": lambda n: by_value.get(n % _ENTRIES), "scan": _scan_for,
        }),
        ("add to one key", 64): (Goal("counter", "update", at_least=3), {
            "raw": raw_put,
            "counter": lambda _: total.add("hot"),
            "update": lambda _: plain.update("hot", lambda n: n + 1, default=0),
        }),
        ("read one key", 1): (Goal("cache", "get", at_least=2), {
            "raw": raw_get, "cache": lambda _: cache.get("1"), "get": lambda _: searched.get("1"),
        }),
    }  # fmt: skip


def run(quick: bool = False) -> list[Row]:
    """Measure operations per second."""
    rounds, seconds = (2, 0.1) if quick else (5, 0.4)
    cluster, rows = Cluster(app, nodes=1, engine="sqlite", lease_s=60), list[Row]()
    with asyncio.Runner(loop_factory=loop_factory) as runner:

        def measure(operation: Operation, in_flight: int) -> Sample:
            return runner.run(_rate(operation, in_flight, seconds))

        runner.run(cluster.__aenter__())
        try:
            runner.run(searched.put_many({str(n): n for n in range(_ENTRIES)}, atomic=False))
            runner.run(by_value.wait_ready())
            for (part, in_flight), (goal, operations) in _parts(cluster.nodes[0].runtime.ports.store).items():
                candidates = {name: partial(measure, each, in_flight) for name, each in operations.items()}
                rows += compare(
                    part,
                    take_turns(candidates, rounds=rounds),
                    in_flight=in_flight,
                    goals=[goal] if goal else [],
                )
        finally:
            runner.run(cluster.__aexit__(None, None, None))
    return rows


if __name__ == "__main__":
    main(TITLE, run, sys.argv[1:])
