"""What the server reads for an operation does not grow with the keys that it is not about, or with time."""

import asyncio
from contextlib import aclosing
from typing import Any

import pytest
from lab import servers as lab
from postgres_tools import QUICK, back_door, create, engine_at, eventually

from coterie._core.ports.log import Record
from coterie._core.ports.store import Check, Commit, KeyRange, Put

pytestmark = [pytest.mark.ci, pytest.mark.servers("postgres")]

OTHERS = 5000
LAST = "\U0010ffff" * 256


async def wait_for_statistics(server: Any) -> None:
    """Return when all other backends have ended, and so have reported what they did."""
    is_alone = "SELECT count(*) = 1 FROM pg_stat_activity WHERE backend_type = 'client backend'"
    await eventually(lambda: server.fetchval(is_alone))


async def test_inserts_update_almost_no_rows_and_leave_few_stored_results() -> None:
    async with lab.start("postgres", settings={"fsync": "off"}) as cluster, back_door(cluster) as server:
        async with engine_at(cluster.url) as engine:
            for number in range(600):
                await engine.store.commit(create(f"{number}"))
            assert await server.fetchval("SELECT count(*) FROM coterie.answers") <= 100
            await engine.log.create("topic", 2)
            for number in range(120):  # To one partition, and to several at once.
                await asyncio.gather(*(engine.log.append("topic", n, [Record(b"")]) for n in {0, number % 2}))
        assert await server.fetchval("SELECT count(*) FROM coterie.answers") == 0
        await wait_for_statistics(server)
        assert await server.fetchval("SELECT sum(n_tup_upd) FROM pg_stat_user_tables") < 50


async def test_a_lease_lookup_skips_old_row_versions_that_a_backup_retains() -> None:
    renewals = """DO $$ BEGIN
      FOR n IN 1..1000 LOOP UPDATE coterie.leases SET ends = now() - n * interval '1 s'; END LOOP;
      UPDATE coterie.leases SET ends = now() + interval '1 hour';
    END $$"""
    settings = {"fsync": "off", "enable_seqscan": "off"}
    async with lab.start("postgres", settings=settings) as cluster, back_door(cluster) as server:
        async with engine_at(cluster.url) as engine, back_door(cluster) as backup:
            lease = await engine.store.grant(3600)
            await backup.execute("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1")
            await server.execute(renewals)
            await engine.store.renew(lease)
            await engine.store.commit(Commit((Put("key", b"", lease),)))
        await wait_for_statistics(server)
        read = "SELECT idx_tup_read FROM pg_stat_user_indexes WHERE indexrelname = 'leases_pkey'"
        assert 0 < await server.fetchval(read) < 1000


@pytest.mark.parametrize("keys", [1, 3])
async def test_a_commit_reads_few_rows_of_a_table_that_was_analyzed_while_it_was_small(keys: int) -> None:
    async def write(number: int) -> None:
        puts = tuple(Put(f"a/{number}/{each}", b"") for each in range(keys))
        await engine.store.commit(Commit(puts, (), (Check(puts[0].key, 0),)))

    settings = {"fsync": "off", "autovacuum": "off"}
    async with lab.start("postgres", settings=settings) as cluster, back_door(cluster) as server:
        async with engine_at(cluster.url) as engine:
            await write(0)
            await server.execute("ANALYZE")
            for number in range(1, 20):  # The server caches its plans.
                await write(number)
            await server.execute(
                "INSERT INTO coterie.kv SELECT 'Z/' || n, '', 1, 0 FROM generate_series(1, $1) n", OTHERS
            )
            for number in range(20, 30):
                await write(number)
        await wait_for_statistics(server)
        read = """SELECT max(seq_tup_read) + sum(idx_tup_read)
          FROM pg_stat_user_tables JOIN pg_stat_user_indexes USING (relname) WHERE relname = 'kv'"""
        assert await server.fetchval(read) < OTHERS


@pytest.mark.parametrize("operation", ["scan", "range", "watch"])
async def test_a_prefix_scan_stops_at_the_end_of_the_prefix_even_with_a_cached_plan(operation: str) -> None:
    settings = {**QUICK, "fsync": "off", "plan_cache_mode": "force_generic_plan", "autovacuum": "off"}
    async with lab.start("postgres", settings=settings) as cluster, back_door(cluster) as server:
        async with engine_at(cluster.url) as engine:
            store = engine.store
            await server.execute(
                "INSERT INTO coterie.kv SELECT 'z/' || n, '', 1, 0 FROM generate_series(1, $1) n", OTHERS
            )
            version = await store.commit(Commit((Put("a/1", b""), Put(LAST, b""))))
            assert [entry.key for entry in (await store.scan(LAST)).entries] == [LAST]
            if operation == "scan":
                assert len((await store.scan("a/")).entries) == 1
            elif operation == "range":
                await store.commit(
                    Commit(checks=(Check("a/1", version),), ranges=(KeyRange("a/", "", 1, version),))
                )
            else:
                async with aclosing(store.watch("a/")) as batches:
                    assert len((await anext(batches)).changes) == 1
        await wait_for_statistics(server)
        read = "SELECT seq_tup_read + idx_tup_fetch FROM pg_stat_user_tables WHERE relname = 'kv'"
        assert 0 < await server.fetchval(read) < OTHERS
