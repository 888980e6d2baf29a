"""A watch whose commits are larger than what it reads at once."""

import asyncio
from contextlib import aclosing

import pytest
from lab import servers as lab
from postgres_tools import create, engine_at

from coterie._core.ports.store import Commit, Put

pytestmark = [pytest.mark.ci, pytest.mark.servers("postgres")]

ENTRIES = 1500
EACH = 100


async def test_a_lease_can_expire_with_more_entries_than_one_read_returns(postgres_url: str) -> None:
    async with engine_at(postgres_url) as engine:
        store = engine.store
        lease = await store.grant(60)
        for first in range(0, ENTRIES, EACH):
            numbers = range(first, first + EACH)
            await store.commit(Commit(tuple(Put(f"held/{number:04}", b"", lease) for number in numbers)))
        async with store.watch("") as watch:
            there = {change.key for change in (await anext(watch)).changes}
            assert len(there) == ENTRIES
            await store.commit(create("before"))
            await store.revoke(lease)
            await store.commit(create("after"))
            while "after" not in there:
                batch = await anext(watch)
                if batch.snapshot:
                    there.clear()
                there.difference_update(change.key for change in batch.changes)
                there.update(change.key for change in batch.changes if change.value is not None)
                assert len(there - {"before", "after"}) in {0, ENTRIES}, "a part of a commit"
            assert there == {"before", "after"}


@pytest.mark.parametrize("expires", [False, True])
async def test_a_lease_can_expire_with_more_entries_than_the_server_has_locks(expires: bool) -> None:
    async with lab.start("postgres") as cluster, engine_at(cluster.url) as engine:
        store = engine.store
        lease = await store.grant(3600)
        await engine.database.query(
            "INSERT INTO coterie.kv SELECT 'held/' || n, '', 1, $1 FROM generate_series(1, 30000) n", lease
        )
        await store.end_lease(lease, due=True)
        assert await engine.database.query("SELECT count(*) FROM coterie.kv") == [(30_000,)], (
            "it is not due yet"
        )
        await (
            engine.database.query("UPDATE coterie.leases SET ends = now()")
            if expires
            else store.revoke(lease)
        )
        while (await store.scan("held/", limit=1)).entries:
            assert expires
            await asyncio.sleep(0.1)


async def test_a_change_of_the_members_does_not_count_as_activity(postgres_url: str) -> None:
    async with engine_at(postgres_url) as engine, aclosing(engine.store.watch("shop/")) as watch:
        await anext(watch)
        for key in ("shop/member/a", "shop/map/a"):
            await engine.store.commit(create(key))
            assert [change.key for change in (await anext(watch)).changes] == [key]
        assert engine.store.changes.published == 1


async def test_a_watch_of_topics_does_not_log_the_journals_of_handlers(postgres_url: str) -> None:
    async with engine_at(postgres_url) as engine, aclosing(engine.store.watch("shop/topic/layout/")) as watch:
        await anext(watch)
        for key in ("shop/topic/done/billing/0001/7", "shop/topic/layout/orders"):
            await engine.store.commit(create(key))
        assert [change.key for change in (await anext(watch)).changes] == ["shop/topic/layout/orders"]
        assert await engine.database.query("SELECT key FROM coterie.changes") == [
            ("shop/topic/layout/orders",)
        ]
