"""Large maps on one member of Cassandra, beside its plain driver.

    python -m benchmarks.large [--quick] [--json]

The rates are for each second of the client's processor time, since the server shares this machine. By hand,
a read is one SELECT, and an update is one SELECT and one INSERT.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from itertools import count
from typing import Any

from lab import servers as lab

from coterie import App, NodeConfig
from coterie._core.node import connect
from coterie.engines.cassandra.config import CassandraConfig
from coterie.engines.cassandra.session import CassandraSession, open_session
from coterie.replicated import LargeMap, LargeMapSettings, PNCounter

from ._harness import Goal, Row, Sample, compare, loop_factory, main

__all__ = ["TITLE", "run"]

TITLE = "Large maps on Cassandra"
IN_FLIGHT = 32

app = App("bench")
counts = LargeMap(app, "counts", PNCounter)


class ByHand:
    def __init__(self, session: CassandraSession) -> None:
        self._session, self._numbers = session, count(1)

    async def _execute(self, statement: Any, *values: object) -> Any:
        loop = asyncio.get_running_loop()
        answered = loop.create_future()
        self._session.driver.execute_async(statement, values).add_callbacks(
            lambda rows: loop.call_soon_threadsafe(answered.set_result, rows),
            lambda error: loop.call_soon_threadsafe(answered.set_exception, error),
        )
        return await answered

    async def get(self, key: str) -> int:
        return sum(int(row[3]) for row in await self._execute(self._session.select, key))

    async def add(self, key: str) -> None:
        total, number = await self.get(key) + 1, next(self._numbers)
        await self._execute(self._session.insert, key, b"c", 1, number, b"%d" % total, number)


async def add(key: str) -> None:
    await counts.update(key, PNCounter.add)


async def rate(operation: Callable[[str], Awaitable[object]], each: int) -> Sample:
    async def repeat(key: str) -> None:
        for _ in range(each):
            await operation(key)

    began = time.process_time()
    await asyncio.gather(*(repeat(str(key)) for key in range(IN_FLIGHT)))
    return Sample(IN_FLIGHT * each / (time.process_time() - began))


async def read_ms(key: str) -> Sample:
    began = time.perf_counter()
    for _ in range(200):
        await counts.get(key)
    return Sample((time.perf_counter() - began) * 5)


async def in_turns(candidates: Mapping[str, Callable[[], Awaitable[Sample]]]) -> dict[str, list[Sample]]:
    """Run each candidate six times, and leave out the first."""
    rounds = [[await each() for each in candidates.values()] for _ in range(6)]
    return {name: [each[at] for each in rounds[1:]] for at, name in enumerate(candidates)}


async def measure(each: int, additions: int) -> list[Row]:
    async with lab.start(
        "cassandra", settings={"commitlog_sync": "periodic", "commitlog_sync_period": "10s"}
    ) as server:
        session = await asyncio.to_thread(open_session, CassandraConfig.from_url(server.engine_url))
        by_hand, rows = ByHand(session), list[Row]()
        async with connect(
            app, config=NodeConfig(engine="memory:", extensions=(LargeMapSettings(rows=server.engine_url),))
        ):
            for part, theirs, ours in (("update", by_hand.add, add), ("get", by_hand.get, counts.get)):
                samples = await in_turns(
                    {"cassandra-driver": partial(rate, theirs, each), "coterie": partial(rate, ours, each)}
                )
                goal = Goal("coterie", "cassandra-driver", at_least=0.85)
                rows += compare(part, samples, in_flight=IN_FLIGHT, unit="per CPU s", goals=[goal])
            for key in ("new", *["old"] * additions):
                await add(key)
            old = f"raised {additions:,} times"
            samples = await in_turns({"new": partial(read_ms, "new"), old: partial(read_ms, "old")})
            rows += compare("read a counter", samples, unit="ms", goals=[Goal(old, "new", at_most=1.2)])
        session.driver.cluster.shutdown()
    return rows


def run(quick: bool) -> list[Row]:
    with asyncio.Runner(loop_factory=loop_factory) as runner:
        return runner.run(measure(20, 2000) if quick else measure(100, 100_000))


if __name__ == "__main__":
    main(TITLE, run)
