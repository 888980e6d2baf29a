"""A program with known numbers of each kind of work."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any

from coterie import App, CoterieError, Retry, Transaction
from coterie._core.node import Node, NodeConfig
from coterie.actors import Actor, actor
from coterie.events import Topic
from coterie.services import client, service
from coterie.services.resilience import QueueConfig

app = App("shop")
stock = app.map("stock", int)
orders = Topic(app, "orders", int, key=str, partitions=1)
mails = app.queue("mails", concurrency=4)


@actor(app)
class Cart(Actor[int]):
    async def total(self) -> int:
        return self.state


@app.error
class SoldOut(Exception): ...


@service(app, limit=2, queue=QueueConfig(length=0))
class Shop:
    async def buy(self, amount: int) -> float:
        if amount > 9:
            raise SoldOut
        await asyncio.sleep(0.03)
        return 1 / amount

    async def order(self) -> None:
        await orders.publish_many([0, 1, 2])
        await reorder()

    async def hang(self) -> None:
        await asyncio.Event().wait()


@app.transactional
async def reorder(txn: Transaction) -> None:
    txn.add(orders.event(3))


@orders.subscribe(group="shipping", retry=Retry(attempts=2))
async def ship(amount: int) -> None:
    if amount < 0:
        await asyncio.Event().wait()
    assert amount


@app.workflow(queue=mails)
async def checkout(how: str) -> None:
    if how == "fails":
        raise SoldOut
    if how == "parks":
        await stock.get("tea")


shop = client(app, Shop)


async def work() -> None:
    for amount in (1, 2, 10, 0):
        with suppress(SoldOut, CoterieError, ZeroDivisionError):
            await shop.buy(amount)
    await shop.order()
    for how in ("works", "fails", "parks"):
        with suppress(SoldOut, CoterieError):
            await (await checkout.start(how)).result()
    while await ship.lag():
        await asyncio.sleep(0.02)


@asynccontextmanager
async def running(folder: Path, program: App = app, **settings: Any) -> AsyncIterator[Node]:
    node = Node(
        program, NodeConfig(data=str(folder), http="127.0.0.1:0", **{"name": "a", "lease_s": 60} | settings)
    )
    await node.start()
    try:
        yield node
    finally:
        await node.close()


def value(node: Node, name: str, *labels: str) -> Any:
    [family] = [each for each in node._metrics.collect() if each.name == f"coterie_{name}"]
    return {each.labels: each.value for each in family.samples}.get(labels)


async def until(condition: Callable[[], object]) -> None:
    while not condition():
        await asyncio.sleep(0.02)
