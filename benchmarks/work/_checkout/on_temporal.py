"""The checkout on Temporal: a workflow whose id is that of the order, and idempotent activities.

It follows Temporal's guide to performance: local activities, eager start, and no sandbox. That is much
cheaper than regular activities, but steps are not recorded one by one. Temporal notices a dead worker only by
timeouts, so that of a workflow task and that of the sticky queue decide the interruption. Both are lowered
from 10 s to 1 s. The server is the development server on a synced SQLite file, not a production cluster.
"""

import asyncio
import os
from datetime import timedelta
from functools import partial

import uvloop
from temporalio import activity, workflow
from temporalio.client import Client
from temporalio.common import RetryPolicy, WorkflowIDReusePolicy
from temporalio.exceptions import FailureError, WorkflowAlreadyStartedError
from temporalio.worker import Worker

from . import ATTEMPTS, DECLINED, RETRY_S, SOLD_OUT, Order, pay, serve
from .books import commit

TIMEOUT, RETRY = timedelta(seconds=1), RetryPolicy(timedelta(seconds=RETRY_S), maximum_attempts=ATTEMPTS)
step = partial(workflow.execute_local_activity, start_to_close_timeout=5 * TIMEOUT, retry_policy=RETRY)


@workflow.defn(sandboxed=False)
class Checkout:
    @workflow.run
    async def run(self, order: Order) -> str:
        if not await step("reserve", order):
            return SOLD_OUT
        try:
            paid = await step("payment", args=["charge", order])
        except FailureError:
            paid = False
            await step("payment", args=["void", order])
        await step("ship" if paid else "release", order)
        return f"receipt-{order.id}" if paid else DECLINED


async def main() -> None:
    client = await Client.connect(os.environ["SHOP_SERVER"])

    @activity.defn
    async def reserve(order: Order) -> bool:
        return await asyncio.to_thread(commit, "SELECT reserve(:id, :sku, :quantity, :amount)", order)

    @activity.defn
    async def release(order: Order) -> None:
        await asyncio.to_thread(commit, "SELECT release(:id)", order)

    @activity.defn
    async def ship(order: Order) -> None:
        await asyncio.to_thread(commit, "SELECT ship(:id)", order)

    @activity.defn
    async def payment(action: str, order: Order) -> bool:
        return await pay(action, order.id, order)

    async def buy(order: Order) -> str:
        once = {"id": order.id, "id_reuse_policy": WorkflowIDReusePolicy.REJECT_DUPLICATE}
        quickly = {"task_timeout": TIMEOUT, "request_eager_start": True}
        try:
            run = await client.start_workflow(Checkout.run, order, task_queue="shop", **once, **quickly)
        except WorkflowAlreadyStartedError:
            run = client.get_workflow_handle(order.id)
        return str(await run.result())

    work = {"workflows": [Checkout], "activities": [reserve, release, ship, payment]}
    async with Worker(client, task_queue="shop", sticky_queue_schedule_to_start_timeout=TIMEOUT, **work):
        await serve(buy)


if __name__ == "__main__":
    uvloop.run(main())
