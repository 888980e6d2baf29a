"""The checkout of the example shop on five systems, for `shop.py`, and what these programs share.

Each answers `POST /Shop/buy` with a receipt, with 409 if the article is sold out, or with 402 if the payment
is declined. The environment says where things are: SHOP_PORT, SHOP_DATABASE, SHOP_PROVIDER, and SHOP_SERVER
for the system's own server. A process prints a line when it is ready.
"""

import asyncio
import os
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import cache

import aiohttp
import urllib3
from aiohttp import web

__all__ = ["ATTEMPTS", "DECLINED", "RETRY_S", "SOLD_OUT", "Order", "pay", "pay_sync", "ready", "serve"]

ATTEMPTS, RETRY_S = 10, 0.05
"""How often a step is tried, and the pause before its second attempt."""
SOLD_OUT, DECLINED = "sold out", "declined"


@dataclass(frozen=True)
class Order:
    """What a buyer wants. `amount` is in cents."""

    id: str
    sku: str
    quantity: int
    amount: int


_session, _pool = cache(aiohttp.ClientSession), urllib3.PoolManager(maxsize=32, retries=False)


async def pay(action: str, key: str, order: Order) -> bool:
    """Ask the provider to `charge` or `void`, once for each key. Return False if it declines."""
    async with _session().post(_url(action, key, order)) as answer:
        return _accepted(answer.status)


def pay_sync(action: str, key: str, order: Order) -> bool:
    """Do the same as `pay`, without asyncio."""
    return _accepted(_pool.request("POST", _url(action, key, order)).status)


def _url(action: str, key: str, order: Order) -> str:
    return f"{os.environ['SHOP_PROVIDER']}/{action}?key={key}&order={order.id}&amount={order.amount}"


def _accepted(status: int) -> bool:
    if status >= 500:
        raise ConnectionError("the provider does not answer, and may have charged")
    return status != 402


def ready(**_: object) -> None:
    """Tell the benchmark that this process takes work."""
    os.write(1, b"ready\n")


async def serve(buy: Callable[[Order], Awaitable[str]]) -> None:
    """Be the HTTP endpoint of a system that has none, with aiohttp like Coterie's gateway."""

    async def handle(request: web.BaseRequest) -> web.Response:
        result = await buy(Order(**(await request.json())["order"]))
        return web.json_response(result, status={SOLD_OUT: 409, DECLINED: 402}.get(result, 200))

    runner = web.ServerRunner(web.Server(handle, access_log=None))
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", int(os.environ["SHOP_PORT"])).start()
    ready()
    await asyncio.Event().wait()
