"""A failover loses the reply of an idempotent call, but keeps the claim on its key."""

import asyncio
from contextlib import suppress
from uuid import uuid4

import asyncpg
import pytest
import servers

from coterie import App
from coterie.errors import DeadlineExceeded
from coterie.services import Policy, client, idempotency_key, idempotent, service
from coterie.testing import Cluster

pytestmark = [pytest.mark.nightly, pytest.mark.servers("postgres")]


async def test_the_key_can_be_used_again_although_its_node_stays_busy() -> None:
    app, url = App("shop"), servers.postgres_url()
    server, _, schema = url.partition("?schema=")
    admin = await asyncpg.connect(server, server_settings={"search_path": schema})
    calls: list[str] = []
    browsing = asyncio.Queue[asyncio.Event]()

    @service(app)
    class Shop:
        @idempotent
        async def pay(self) -> None:
            if not calls:
                await admin.execute("CREATE TABLE standby AS SELECT * FROM kv WHERE key LIKE 'shop/reply/%'")
            calls.append("pay")

        @idempotent
        async def browse(self) -> None:
            may_leave = asyncio.Event()
            browsing.put_nowait(may_leave)
            await may_leave.wait()

    shop = client(app, Shop, policy=Policy(timeout_s=600))
    impatient = client(app, Shop, policy=Policy(timeout_s=1))
    async with Cluster(app, nodes=1, engine=url, lease_s=30):
        with idempotency_key("order-7"):
            await shop.pay()
        await admin.execute(
            "DELETE FROM kv WHERE key LIKE 'shop/reply/%'; INSERT INTO kv TABLE standby; DELETE FROM epoch"
        )
        await admin.close()
        # The node must always hold a claim, or it would give up its idle lease, and free the key that way.
        async with asyncio.TaskGroup() as visits:

            async def visit() -> asyncio.Event:
                with idempotency_key(str(uuid4())):
                    visits.create_task(shop.browse())
                return await browsing.get()

            may_leave = await visit()
            while len(calls) < 2:
                previous, may_leave = may_leave, await visit()
                previous.set()
                with idempotency_key("order-7"), suppress(DeadlineExceeded):
                    await impatient.pay()
            may_leave.set()
