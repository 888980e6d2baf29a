"""An app with rules, and a node that serves it over HTTP: the victim of the attacks on the gateway."""

import asyncio
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import httpx

from coterie import App, principal
from coterie._core.node import Node, NodeConfig
from coterie.access import ANYONE, Role, allow, grant
from coterie.events import Topic
from coterie.services import service

app = App("shop")
CLERK = grant(app, Role("clerk", "orders:write"), to=["group:staff", "user:ada", "cert:localhost"])
orders = Topic(app, "orders", int, partitions=1, subscribe=CLERK)
stock = app.map("stock", int)
bought: list[str] = []


@service(app)
class Shop:
    @allow("orders:write")
    async def buy(self) -> str:
        bought.append(str(principal()))
        return str(principal())

    @allow(ANYONE)
    async def echo(self, text: str = "") -> str:
        return text

    @allow(CLERK)
    async def wait(self) -> AsyncIterator[int]:
        yield 1
        await asyncio.Event().wait()

    @allow(CLERK)
    async def order(self, number: int) -> None:
        await orders.publish(number)

    @allow(ANYONE)
    async def orders(self) -> AsyncIterator[int]:
        async for event in orders.read(start="earliest"):
            yield event.value

    async def private(self) -> None: ...


@asynccontextmanager
async def served(
    *, engine: str = "memory:", token: str = "", tls: ssl.SSLContext | bool = False, **gateway: Any
) -> AsyncIterator[tuple[Node, httpx.AsyncClient]]:
    node = Node(
        app, NodeConfig(engine=engine, http="127.0.0.1:0", http_token=token, lease_s=60, gateway=gateway)
    )
    await asyncio.create_task(node.start())
    try:
        async with httpx.AsyncClient(
            base_url=node.http_address, verify=tls, trust_env=False, timeout=60
        ) as web:
            yield node, web
    finally:
        await node.close()


def bearer(token: str) -> dict[str, str]:
    return {"Authorization": f"Bearer {token}"}
