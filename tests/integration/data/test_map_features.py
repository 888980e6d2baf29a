"""Expiry, batches, indexes, counters and caches on every engine, with data that was moved there."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack, aclosing
from pathlib import Path

import pytest

from coterie import App
from coterie.errors import AlreadyExists, Unavailable
from coterie.gateway.admin.indexes import drop_index
from coterie.node import NodeConfig
from coterie.node.data import import_data, open_data
from coterie.testing import Cluster, lab

pytestmark = [pytest.mark.exhaustive, pytest.mark.servers]

app = App("club")
seats, blobs, total = app.map("seats", int), app.map("blobs", bytes), app.counter("total")
by_seat = seats.index("seat", lambda seat: seat, unique=True)
old_app = App("club")
old_seats = old_app.map("seats", int)
cache = seats.cache(max_staleness_s=3600)


@pytest.mark.parametrize("engine", ["sqlite", "valkey", "postgres", "etcd"])
async def test_the_features_work_after_a_move(engine: str, tmp_path: Path) -> None:
    async with AsyncExitStack() as stack:
        before, url = f"sqlite:///{tmp_path}/before.db", f"sqlite:///{tmp_path}/after.db"
        if engine != "sqlite":
            url = (await stack.enter_async_context(lab.start(engine))).url
        async with app.connect(config=NodeConfig(engine=before)):
            await seats.put("moved é|*", -5)
            await total.add("n", 1000)
            await seats.put("brief", -1, ttl_s=1)
        async with (
            open_data("club", NodeConfig(), url=before) as source,
            open_data("club", NodeConfig(), url=url) as target,
        ):
            await import_data(source, target)
        async with old_app.connect(url) as connection:
            with pytest.raises(Unavailable, match="unique index"):
                await old_seats.put("unindexed", -5)
            await drop_index(connection.runtime, by_seat.path, only_unique=True)
            await old_seats.put("unindexed", 600)
        await stack.enter_async_context(Cluster(app, nodes=2, engine=url, lease_s=60))
        assert [item.key async for item in by_seat.find(600)] == ["unindexed"]

        many = {f"{n:03}": n for n in range(150)}
        await seats.put_many(many, atomic=False)
        assert await seats.get_many(many) == many
        assert len(await seats.get_many(list(many)[:128], atomic=True)) == 128
        assert [item.value async for item in by_seat.range(8, 120)] == list(range(8, 120))
        large = {str(n): bytes(400_000) for n in range(12)}
        await blobs.put_many(large, atomic=False)
        assert await blobs.get_many(large) == large

        ends = await asyncio.gather(*(seats.put(f"rival{n}", 500) for n in range(8)), return_exceptions=True)
        assert sorted(type(end).__name__ for end in ends) == [AlreadyExists.__name__] * 7 + ["int"]
        for _ in range(6):
            await asyncio.gather(*(total.add("n") for _ in range(50)))
        assert await total.get("n") == 1300

        assert await cache.get("000") == 0
        async with aclosing(seats.watch("149")) as changes:
            await anext(changes)
            await seats.put_many(many, atomic=False, ttl_s=1)
            while not (await anext(changes)).deleted:
                pass
        while await cache.get("000") is not None:
            await asyncio.sleep(0.05)
        assert [item.key async for item in by_seat.range(stop=500)] == ["moved é|*"]
