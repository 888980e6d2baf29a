"""What splitting a map costs and gains, on PostgreSQL.

    python -m benchmarks.splits [--quick] [--json]

The limit is the same map without a split. Three servers share this machine's processors and disk with the
client, so two databases cannot show what two machines gain. The last part drains a database under load.
"""

from __future__ import annotations

import asyncio
import itertools
import sys
import time
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from functools import partial

from coterie import App, StrongMap, Transaction
from coterie.gateway.admin.splits import drain_database, find_split, rebalance_split
from coterie.kernel import Runtime
from coterie.node import NodeConfig, connect
from coterie.state.strong.splits.block import SplitBlock
from coterie.testing import lab

from ._harness import Goal, Row, Sample, compare, loop_factory, main

__all__ = ["TITLE", "run"]

TITLE = "Split maps on PostgreSQL"
VALUE = bytes(100)

app = App("shop")
MAPS = {
    "not split": app.map("plain", bytes),
    "1 database": app.map("one", bytes),
    "2 databases": app.map("two", bytes),
}
notes = app.map("notes", bytes)


async def _put(mapping: StrongMap[bytes], key: str) -> None:
    await mapping.put(key, VALUE)


@app.transactional
async def _put_both(txn: Transaction, mapping: StrongMap[bytes], key: str) -> None:
    txn.put(mapping, key, VALUE)
    txn.put(notes, key, VALUE)


async def _load(
    work: Callable[[str], Awaitable[object]], in_flight: int, during: Awaitable[object]
) -> list[float]:
    """Return the latencies of `work`, in seconds."""
    latencies, keys, task = (
        list[float](),
        itertools.cycle(map(str, range(2000))),
        asyncio.ensure_future(during),
    )

    async def worker() -> None:
        while not task.done():
            began = time.perf_counter()
            await work(next(keys))
            latencies.append(time.perf_counter() - began)

    await asyncio.gather(task, *(worker() for _ in range(in_flight)))
    return latencies


async def _rates(rounds: int, seconds: float) -> list[Row]:
    parts: dict[str, Callable[[StrongMap[bytes], str], Awaitable[object]]] = {
        "put": _put,
        "get": StrongMap.get,
        "put, with a key of the main database": _put_both,
    }
    rows = []
    for (part, work), in_flight in itertools.product(parts.items(), (1, 64)):
        samples: dict[str, list[Sample]] = {name: [] for name in MAPS}
        for _, name in itertools.product(range(rounds), MAPS):
            began = time.perf_counter()
            latencies = await _load(partial(work, MAPS[name]), in_flight, asyncio.sleep(seconds))
            samples[name].append(Sample.of(len(latencies) / (time.perf_counter() - began), latencies))
        rows += compare(part, samples, in_flight=in_flight)
    return rows


async def _moves(runtime: Runtime, url: str, rounds: int, entries: int) -> list[Row]:
    put, split = partial(_put, MAPS["2 databases"]), find_split(runtime, "two")
    pauses: dict[str, list[Sample]] = {"no move": [], "during a move": []}
    speeds = []
    for turn in range(rounds):
        await (rebalance_split(runtime, "two") if turn % 2 else drain_database(runtime, "two", url))
        began = time.perf_counter()
        moving = await _load(put, 8, runtime.block(SplitBlock).move(split))
        speeds.append(Sample(entries / 2 / (time.perf_counter() - began)))
        for name, latencies in zip(pauses, (await _load(put, 8, asyncio.sleep(1)), moving), strict=True):
            pauses[name].append(Sample.of(1000 * max(latencies), latencies))
    goal = Goal("during a move", at_most=200)
    rows = compare("slowest put", pauses, in_flight=8, unit="ms", goals=[goal])
    return rows + compare("entries moved", {"coterie": speeds}, in_flight=8)


async def _run(quick: bool) -> list[Row]:
    rounds, seconds, entries = (3, 0.15, 4000) if quick else (5, 0.4, 20_000)
    async with AsyncExitStack() as stack:
        first, a, b = [(await stack.enter_async_context(lab.start("postgres"))).url for _ in range(3)]
        config = NodeConfig(engine=first, store=f"one={a} two={a},{b}", tracing="off")
        runtime = (await stack.enter_async_context(connect(app, config=config))).runtime
        for mapping, start in itertools.product(MAPS.values(), range(0, entries, 200)):
            await asyncio.gather(*(_put(mapping, str(key)) for key in range(start, start + 200)))
        return await _rates(rounds, seconds) + await _moves(runtime, b, rounds, entries)


def run(quick: bool = False) -> list[Row]:
    """Measure reads, writes and moves."""
    with asyncio.Runner(loop_factory=loop_factory) as runner:
        return runner.run(_run(quick))


if __name__ == "__main__":
    main(TITLE, run, sys.argv[1:])
