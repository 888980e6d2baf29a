"""On PostgreSQL, a caller that waits for one run makes only that run log its changes."""

import asyncio
from functools import partial

import pytest
from core.runs.real_nodes import eventually, query, running

from coterie import App, receive, step

pytestmark = [pytest.mark.ci, pytest.mark.servers("postgres")]

app = App("shop")
paid = app.signal("paid", int)
LOGGED = "SELECT DISTINCT key FROM changes WHERE key LIKE 'shop/run/%'"
SUBSCRIBED = "SELECT prefix FROM subscriptions WHERE prefix LIKE 'shop/run/%'"


async def pack() -> None: ...


@app.workflow
async def order(waits: bool) -> int:
    await step(pack)
    return await receive(paid) if waits else 0


async def test_other_runs_of_the_same_workflow_log_nothing(postgres_url: str) -> None:
    async with running(app, postgres_url):
        awaited = await order.options(id="1").start(True)
        waiting = asyncio.create_task(awaited.result())
        await eventually(partial(query, postgres_url, SUBSCRIBED))
        for id_ in ("10", "2"):
            await order.options(id=id_).run(False)
            await order.options(id=id_).run(False)  # A finished run needs no subscription.
        await awaited.signal(paid, 7)
        assert await waiting == 7
        assert await query(postgres_url, LOGGED) == [{"key": "shop/run/order/1/"}]
        assert await query(postgres_url, SUBSCRIBED) == [{"prefix": "shop/run/order/1/"}]


async def test_the_subscription_of_a_waiter_that_is_gone_expires(postgres_url: str) -> None:
    async def is_pruned() -> bool:
        return not await query(postgres_url, SUBSCRIBED)

    async with running(app, postgres_url):
        waiting = asyncio.create_task(order.run(True))
        await eventually(partial(query, postgres_url, SUBSCRIBED))
        waiting.cancel()
        await asyncio.wait([waiting])
        await query(postgres_url, "UPDATE subscriptions SET ends = ends - interval '61 s'")
        await query(postgres_url, "UPDATE marks SET at = at - interval '61 s'")
        await eventually(is_pruned)
