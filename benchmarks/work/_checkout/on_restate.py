"""The checkout on Restate: a saga in a service, which buyers call at the ingress with an idempotency key.

The books are in PostgreSQL, like those of the others, and not in virtual objects. Both workers listen on one
port, so the kernel stands in for a load balancer at no cost. Restate sees the connection of a dead worker
break, so the pause before its retry decides the interruption. It is set to that of a step.
"""

import asyncio
import logging
import os
import socket
from datetime import timedelta
from typing import Any

import restate
import uvloop
from hypercorn.asyncio import serve
from hypercorn.config import Config

from . import ATTEMPTS, DECLINED, RETRY_S, SOLD_OUT, Order, pay, ready
from .books import commit

PAUSE = timedelta(seconds=RETRY_S)
RETRY = restate.RunOptions(max_attempts=ATTEMPTS, initial_retry_interval=PAUSE)
shop = restate.Service("Shop", invocation_retry_policy=restate.InvocationRetryPolicy(initial_interval=PAUSE))


async def main() -> None:
    async def write(statement: str, order: Order) -> bool:
        return await asyncio.to_thread(commit, statement, order)

    @shop.handler()
    async def buy(ctx: restate.Context, request: dict[str, Any]) -> str:
        order, run, plain = Order(**request["order"]), ctx.run_typed, restate.RunOptions()
        if not await run("reserve", write, plain, "SELECT reserve(:id, :sku, :quantity, :amount)", order):
            raise restate.TerminalError(SOLD_OUT, status_code=409)
        try:
            paid = await run("charge", pay, RETRY, "charge", order.id, order)
        except restate.TerminalError:
            paid = False
            await run("void", pay, plain, "void", order.id, order)
        if not paid:
            await run("release", write, plain, "SELECT release(:id)", order)
            raise restate.TerminalError(DECLINED, status_code=402)
        await run("ship", write, plain, "SELECT ship(:id)", order)
        return f"receipt-{order.id}"

    port = socket.create_server(("127.0.0.1", int(os.environ["SHOP_PORT"])), reuse_port=True)
    config = Config.from_mapping(bind=f"fd://{port.detach()}", keep_alive_max_requests=2**31, errorlog=None)
    ready()
    await serve(restate.app([shop]), config)


if __name__ == "__main__":
    logging.disable(logging.WARNING)  # Like the others, it does not log a retry.
    uvloop.run(main())
