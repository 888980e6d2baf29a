"""A failover loses the reply of an idempotent call, but keeps the claim on its key."""

from __future__ import annotations

from contextlib import suppress

import asyncpg
import pytest
import servers

from coterie import App
from coterie.errors import DeadlineExceeded
from coterie.services import client, idempotency_key, idempotent, service
from coterie.testing import Cluster

pytestmark = [pytest.mark.exhaustive, pytest.mark.servers("postgres")]


async def test_the_key_can_be_used_again_although_its_node_stays_busy() -> None:
    app, url = App("shop"), servers.postgres_url()
    server, _, schema = url.partition("?schema=")
    admin = await asyncpg.connect(server, server_settings={"search_path": schema})
    calls: list[str] = []

    @service(app)
    class Shop:
        @idempotent
        async def pay(self) -> None:
            if not calls:
                await admin.execute("CREATE TABLE standby AS SELECT * FROM kv WHERE key LIKE 'shop/reply/%'")
            calls.append("pay")

        @idempotent
        async def browse(self) -> None: ...

    shop = client(app, Shop)
    async with Cluster(app, nodes=1, engine=url, lease_s=30):
        with idempotency_key("order-7"):
            await shop.pay()
        await admin.execute(
            "DELETE FROM kv WHERE key LIKE 'shop/reply/%'; INSERT INTO kv TABLE standby; DELETE FROM epoch"
        )
        await admin.close()
        while len(calls) < 2:
            await shop.browse()
            with idempotency_key("order-7"), suppress(DeadlineExceeded):
                await shop.pay()
