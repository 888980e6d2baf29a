"""What the server reads for an operation does not grow with the keys that it is not about."""

from __future__ import annotations

from contextlib import aclosing

import pytest
from postgres_tools import QUICK, back_door, engine_at, eventually

from coterie.ports.store import Check, Commit, Put, Range
from coterie.testing import lab

pytestmark = pytest.mark.servers("postgres")

OTHERS = 5000
LAST = "\U0010ffff" * 256


@pytest.mark.parametrize("operation", ["scan", "range", "watch"])
async def test_a_prefix_is_read_only_to_its_end_also_by_a_cached_plan(operation: str) -> None:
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
                    Commit(checks=(Check("a/1", version),), ranges=(Range("a/", "", 1, version),))
                )
            else:
                async with aclosing(store.watch("a/")) as batches:
                    assert len((await anext(batches)).changes) == 1

        async def has_reported() -> bool:
            others = "SELECT count(*) FROM pg_stat_activity WHERE backend_type = 'client backend'"
            return bool(await server.fetchval(others) == 1)

        await eventually(has_reported)
        read = "SELECT seq_tup_read + idx_tup_fetch FROM pg_stat_user_tables WHERE relname = 'kv'"
        assert 0 < await server.fetchval(read) < OTHERS
