"""Somebody locks the tables, as `VACUUM FULL` does: what has come too late does not stay on the server."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Any

import pytest
from lab import servers as lab
from lab.servers.pooler import Pooler
from postgres_tools import QUICK, back_door, create, engine_at, eventually

from coterie.errors import Unavailable

pytestmark = [pytest.mark.ci, pytest.mark.servers("postgres")]

_WAITING = "SELECT DISTINCT pid FROM pg_locks JOIN pg_stat_activity USING (pid) WHERE NOT granted"


@asynccontextmanager
async def served(*, pooled: bool) -> AsyncIterator[tuple[str, Any]]:
    """Yield a URL whose schema exists, and a connection that is within a transaction."""
    async with AsyncExitStack() as stack:
        cluster = await stack.enter_async_context(lab.start("postgres", settings={**QUICK, "fsync": "off"}))
        url = cluster.url
        async with engine_at(url):
            pass
        if pooled:
            address = cluster.driver.site.network.listening(cluster.members[0].name, "client")
            pooler = await stack.enter_async_context(Pooler(address))
            url = f"postgresql://postgres@{pooler.address}/coterie?prepared=off"
        locker = await stack.enter_async_context(back_door(cluster))
        await locker.execute("BEGIN")
        yield url, locker


async def waiting(locker: Any, condition: str = "true") -> set[int]:
    await locker.execute("SELECT pg_stat_clear_snapshot()")
    return {pid for [pid] in await locker.fetch(f"{_WAITING} AND {condition}")}


@pytest.mark.parametrize("pooled", [False, pytest.param(True, marks=pytest.mark.servers("pgbouncer"))])
async def test_the_next_connection_ends_a_timed_out_read_even_of_a_dead_process(pooled: bool) -> None:
    async with served(pooled=pooled) as (url, locker):
        await locker.execute("LOCK coterie.meta")

        async def fail_to_start() -> set[int]:
            with pytest.raises(Unavailable):
                async with engine_at(url, timeout_s=2):
                    pass
            return await waiting(locker)

        while not (left_behind := await fail_to_start()):
            pass
        async with asyncio.timeout(120):
            while left_behind & await fail_to_start():
                pass


async def test_a_late_commit_ends_by_itself_and_a_read_in_time_outlives_its_cancellation() -> None:
    async with served(pooled=False) as (url, locker), engine_at(url, timeout_s=300) as patient:
        async with engine_at(url, timeout_s=300) as leaving:
            await leaving.store.commit(create("before"))
            await locker.execute("LOCK coterie.kv, coterie.epoch")
            while not await waiting(locker):  # Polls wait, too, and only a new connection ends them.
                await asyncio.sleep(0.01)
            late = asyncio.create_task(leaving.store.commit(create("late")))
            while not (committing := await waiting(locker, "query LIKE '%CALL%'")):
                await asyncio.sleep(0.01)
        with pytest.raises(Unavailable):
            await late

        async def has_ended() -> bool:
            return not committing & await waiting(locker)

        await eventually(has_ended)
        reading = asyncio.create_task(patient.store.get("before"))

        async def is_stuck() -> bool:
            old = "waitstart < clock_timestamp() - interval '2 s'"
            return bool(await waiting(locker, f"query LIKE '%FROM coterie.kv WHERE key = $1%' AND {old}"))

        await eventually(is_stuck)
        async with engine_at(url):
            await locker.execute("ROLLBACK")
        assert await reading is not None
        assert await patient.store.get("late") is None


async def test_a_queue_of_timed_out_reads_leaves_few_backends() -> None:
    async with served(pooled=False) as (url, locker), engine_at(url, timeout_s=3) as engine:
        await locker.execute("LOCK coterie.kv")
        scans, most = [], 0
        for _ in range(60):  # Each gets its turn when little of its time is left.
            scans.append(asyncio.create_task(engine.store.scan("")))
            await asyncio.sleep(0.03)
        ended = asyncio.gather(*scans, return_exceptions=True)
        while not ended.done():
            most = max(most, len(await waiting(locker)))
            await asyncio.sleep(0.1)
        assert {type(error) for error in ended.result()} == {Unavailable}
        assert most <= 10
