"""Deferred annotations: without quotes they name what comes later, or never."""

import asyncio
from dataclasses import dataclass
from typing import TYPE_CHECKING

from coterie import App, step
from coterie.actors import Actor, actor
from coterie.events import Topic
from coterie.services import client, service
from coterie.testing import Cluster, Simulation

if TYPE_CHECKING:
    from numbers import Integral

    from coterie import Lease, Transaction


@dataclass(frozen=True)
class Order:
    line: Line
    next: Order | None = None


@dataclass(frozen=True)
class Line:
    sku: str


app = App("deferred")
simulation = Simulation(app)
orders = app.map("orders", Order)
placed = Topic(app, "placed", Order)


@service(app)
class Desk:
    def __init__(self, limit: Integral = 1) -> None:
        self._limit = limit

    async def place(self, line: Line) -> Order:
        return Order(line, Order(line))


@actor(app)
class Clerk(Actor[None]):
    async def read(self, *, order: Order) -> Line:
        return order.line


@app.transactional
async def store(txn: Transaction, order: Order) -> None:
    txn.put(orders, order.line.sku, order)


@placed.subscribe(group="books")
async def book(order: Order, txn: Transaction) -> None:
    txn.put(orders, "last", order)


@app.leader("manager")
async def manage(lease: Lease) -> None:
    await asyncio.Event().wait()


class Packer:
    async def __call__(self, order: Order, boxes: Integral) -> Line:
        return order.line


@app.workflow
async def ship(order: Order) -> Line:
    await step(store, order)
    return await step(Packer(), order, 1, key="packer")


@app.task
def pack(parcel: Parcel, spare: list[Label] | None = None) -> Label:
    return parcel.label


@app.task
@app.transactional
async def stamp(txn: Transaction, label: Label) -> Label:
    return label


@dataclass(frozen=True)
class Parcel:
    label: Label


@app.workflow
async def send(parcel: Parcel) -> Label:
    return await step(stamp, await step(pack, parcel))


@app.every(3600)
@app.task
async def print_label() -> Label:
    return Label("spare")


@app.every(3600)
async def count_labels() -> Label:
    return Label("none")


@placed.subscribe(group="labels")
async def label_order(order: Order | Label) -> None: ...


@dataclass(frozen=True)
class Label:
    text: str


@simulation.always
def is_open() -> Integral:
    return True


@simulation.workload(clients=1, pause_s=1)
async def user(number: Integral) -> None:
    order = await client(app, Desk).place(Line("tea"))
    assert order == Order(Line("tea"), Order(Line("tea")))
    await store(order)
    await placed.publish(order)
    assert await client(app, Clerk).for_key("a").read(order=order) == order.line
    assert await ship.run(order) == order.line
    label = Label("fragile")
    assert await send.run(Parcel(label)) == label


async def main() -> None:
    async with Cluster(app, nodes=2):
        await user(0)


if __name__ == "__main__":
    asyncio.run(main())
