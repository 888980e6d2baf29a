"""An app with one of everything that an operator can look at, and a client for the console's API."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Any

import httpx
from cryptography.fernet import Fernet

from coterie import App, Retry, receive, step
from coterie._core.node import Node, NodeConfig
from coterie._core.ports.context import Principal
from coterie._ops.admin.registry import endpoints
from coterie._ops.http.api_keys import ApiKeys
from coterie.events import Topic
from coterie.services import service


class Encrypting:
    fernet = Fernet("kQ3v9ZtL0pXw7RbN5mYc2HsD8fJg4UaEkQ3v9ZtL0pU=")
    encode, decode = fernet.encrypt, fernet.decrypt


app = App("desk", payload_codec=Encrypting())
stock = app.map("stock", int)
cards = app.map("cards", str)
orders = Topic(app, "orders", str, partitions=1)
sealed = Topic(app, "sealed", str, partitions=1)
approved = app.signal("approved", bool)


@service(app)
class Desk:
    async def add(self, a: int, b: int = 1) -> int:
        return a + b

    async def endless(self) -> AsyncIterator[int]:
        while True:
            yield 1
            await asyncio.sleep(0)


ENDPOINTS = endpoints(tuple(module for each in app._extensions for module in each.commands))
"""The queries and actions of its console."""


async def is_fixed() -> bool:
    return await stock.get("fixed") is not None


async def handle(order: str) -> None:
    if not await is_fixed():
        raise KeyError("a bug")
    await stock.put(order, 1)


for topic in (orders, sealed):
    topic.subscribe(group="shipping", retry=Retry(attempts=1))(handle)


@app.workflow
async def ask() -> bool:
    await step(is_fixed)
    return await receive(approved)


@app.workflow
async def pay(card: str) -> str:
    return card


@app.cron("0 3 29 2 *")
async def close() -> None:
    await stock.put("closed", await stock.get("closed", 0) + 1)


@dataclass
class Api:
    http: httpx.AsyncClient

    async def post(self, name: str, /, **arguments: Any) -> httpx.Response:
        return await self.http.post(f"/console/api/{name}", json=arguments)

    async def __call__(self, name: str, /, **arguments: Any) -> Any:
        reply = await self.post(name, **arguments)
        assert reply.status_code == 200, reply.text
        return reply.json()

    async def until(self, name: str, holds: Callable[[Any], object], /, **arguments: Any) -> Any:
        async with asyncio.timeout(90):
            while not holds(found := await self(name, **arguments)):
                await asyncio.sleep(0.05)
        return found


async def log_in(node: Node, http: httpx.AsyncClient) -> None:
    """Give `http` the session that the link of `--console` begins."""
    who = Principal("console", "localhost", roles=("coterie-operator",))
    http.headers["cookie"] = f"__Host-coterie={await ApiKeys(node.runtime, 'session').create(who, 600)}"


@asynccontextmanager
async def serving(token: str = "", **gateway: Any) -> AsyncIterator[tuple[Node, Api]]:
    gateway.setdefault("console", None if gateway else True)
    node = Node(
        app, NodeConfig(name="one", engine="memory://", http="127.0.0.1:0", http_token=token, gateway=gateway)
    )
    await node.start()
    try:
        async with httpx.AsyncClient(base_url=node.http_address, timeout=60, verify=False) as http:
            if gateway["console"] and not token:
                await log_in(node, http)
            yield node, Api(http)
    finally:
        await node.close()
