"""Expiry and batches on every engine, with data that was moved there."""

from contextlib import AsyncExitStack, aclosing
from pathlib import Path

import pytest
from lab import servers as lab

from coterie import App
from coterie._core.node import NodeConfig
from coterie._ops.data import copy_data
from coterie.testing import Cluster

pytestmark = [pytest.mark.ci, pytest.mark.servers]

app = App("club")
seats, blobs = app.map("seats", int), app.map("blobs", bytes)


@pytest.mark.parametrize("engine", ["sqlite", "valkey", "postgres", "etcd"])
async def test_map_features_work_after_a_migration(engine: str, tmp_path: Path) -> None:
    async with AsyncExitStack() as stack:
        before, url = f"sqlite:///{tmp_path}/before.db", f"sqlite:///{tmp_path}/after.db"
        if engine != "sqlite":
            url = (await stack.enter_async_context(lab.start(engine))).url
        async with app.connect(config=NodeConfig(engine=before)):
            await seats.put("moved é|*", -5)
            await seats.put("brief", -1, ttl_s=1)
        await copy_data(app, NodeConfig(engine=before), url)
        await stack.enter_async_context(Cluster(app, nodes=2, engine=url, lease_s=60))

        many = {f"{n:03}": n for n in range(150)}
        await seats.put_many(many, atomic=False)
        assert await seats.get_many(many) == many
        assert len(await seats.get_many(list(many)[:128], atomic=True)) == 128
        large = {str(n): bytes(400_000) for n in range(12)}
        await blobs.put_many(large, atomic=False)
        assert await blobs.get_many(large) == large

        async with aclosing(seats.watch("149")) as changes:
            await anext(changes)
            await seats.put_many(many, atomic=False, ttl_s=1)
            while not (await anext(changes)).deleted:
                pass
        assert [item.key async for item in seats.scan()] == ["moved é|*"]
