"""A shop with something for every view of the console. Orders for "cup" get stuck until they are repaired."""

import asyncio
import random
import sys
from dataclasses import dataclass

from coterie import App, Lease, Retry, receive, step
from coterie.actors import Actor, actor
from coterie.events import Topic
from coterie.replicated import EventualMap, Register
from coterie.services import client, service

app = App("shop")


@dataclass(frozen=True)
class Order:
    id: str
    sku: str
    postcode: str = "10115"


approved = app.signal("approved", bool)
stock = app.map("stock", int)
repaired = app.map("repaired", bool)
parcels = app.map("parcels", str)
postcodes = EventualMap(app, "postcodes", Register[str])
orders = Topic(app, "orders", Order, key=lambda order: order.id, partitions=3)


class Payments:
    async def charge(self, order: Order) -> None:
        await asyncio.sleep(random.uniform(0.02, 0.06))


if "shop-1" not in " ".join(sys.argv):  # This makes shop-1 call the other nodes.
    service(app)(Payments)
payments = client(app, Payments)


async def reserve(order: Order) -> None:
    await stock.put(order.sku, await stock.get(order.sku, 1000) - 1)


async def charge(order: Order) -> None:
    await payments.charge(order)


async def send_invoice(order: Order) -> None:
    if order.sku == "cup" and not await repaired.get(order.id):
        raise ConnectionError("mail.example does not answer")


async def announce(order: Order) -> None:
    await orders.publish(order)


@app.workflow
async def checkout(order: Order) -> None:
    await step(reserve, order)
    if order.sku == "samovar":
        await receive(approved)
    await step(charge, order, pivot=True)
    await step(send_invoice, order, retry=Retry(attempts=2))
    await step(announce, order)


@orders.subscribe(group="shipping", retry=Retry(attempts=2))
async def ship(order: Order) -> None:
    if not order.postcode.isdigit() and not await repaired.get(order.id):
        raise LookupError(f"unknown postcode {order.postcode}")
    await parcels.put(order.id, order.postcode)


@actor(app)
class Basket(Actor[int]):
    async def add(self) -> None:
        self.state += 1
        self.remind(self.expire, after_s=3600)

    async def expire(self) -> None:
        self.state = 0


@service(app)
class Shop:
    async def buy(self, order: Order) -> None:
        """Start the checkout of an order."""
        await checkout.options(id=order.id).start(order)

    async def visit(self, user: str, postcode: str = "10115") -> None:
        await postcodes.put(user, postcode)
        await client(app, Basket).for_key(user).add()

    async def move(self, user: str, postcode: str) -> None:
        await postcodes.put(user, postcode)

    async def pay(self) -> None:
        await payments.charge(Order("", ""))

    async def repair(self, order: str) -> None:
        """Let an order succeed from now on."""
        await repaired.put(order, True)

    async def shipped(self, order: str) -> bool:
        return await parcels.get(order) is not None

    async def restock(self, sku: str, quantity: int) -> int:
        await stock.put(sku, quantity)
        return quantity

    async def available(self, sku: str) -> int:
        return await stock.get(sku, 0)


@app.leader("billing")
async def bill(lease: Lease) -> None: ...


@app.cron("0 3 1 1 *")
async def close_the_year() -> None:
    await stock.put("closed", 1)
