"""The program of the soak: each order passes through all blocks, and each block adds its amount to a book.

Amounts are large random numbers, so that an effect that is lost and one that is repeated do not cancel out.
The program keeps nothing of an order for more than `KEPT_S`. So whatever keeps growing is Coterie's.
"""

import asyncio
from contextlib import suppress
from dataclasses import dataclass

from coterie import App, CoterieError, Lease, StrongMap, Transaction, sleep, step
from coterie.actors import Actor, actor
from coterie.events import Topic, Tumbling, View
from coterie.replicated import EventualMap, PNCounter
from coterie.services import client, idempotent, service

KEPT_S = 300
BOOKS = ("workflows", "actors", "tasks", "processes", "locks", "leaders", "schedules", "views", "eventual")
"""The books of paid orders. The book `calls` also has those that were declined."""


@dataclass(frozen=True)
class Order:
    id: str
    customer: str
    amount: int
    covered: bool


app = App("soak")
books = app.map("books", int)
trays = app.map("trays", int)
carts = app.map("carts", Order)
receipts = app.map("receipts", bool)
spent = app.map("spent", int)
points = EventualMap(app, "points", PNCounter)
paid = Topic(app, "paid", Order, key=lambda order: order.customer, partitions=4, retention_s=KEPT_S)
chores = app.queue("chores", concurrency=8)

View(app, paid, into=spent, fold=lambda total, order: total + order.amount, initial=0)
View(
    app, paid, into=app.map("recent", int), fold=lambda n, _: n + 1, initial=0, window=Tumbling(10, keep_s=60)
)


@app.error
class Declined(Exception):
    """The order is not covered."""


@app.transactional
async def enter(txn: Transaction, book: str, amount: int) -> None:
    txn.put(books, book, await txn.get(books, book, 0) + amount)


@app.transactional
async def strike(txn: Transaction, book: str, amount: int) -> None:
    txn.put(books, book, await txn.get(books, book, 0) - amount)


@actor(app, idle_s=10)
class Account(Actor[int]):
    async def charge(self, order: Order) -> None:
        if not order.covered:
            raise Declined(order.id)
        self.state += order.amount
        self.remind(self._settle, after_s=2)

    async def _settle(self) -> None:
        await enter("actors", self.state)
        self.delete_state()


async def charge(order: Order) -> None:
    # Most of these actors are new, so that a node which remembers each one grows.
    await client(app, Account).for_key(order.id[:4]).charge(order)


@app.task(queue=chores)
def mail(amount: int) -> None:
    books.sync.update("tasks", lambda total: total + amount, default=0)


@app.task(process=True)
def render(amount: int) -> str:
    return hex(amount)


@app.transactional
async def announce(txn: Transaction, order: Order) -> None:
    txn.add(paid.event(order))


@app.workflow
async def checkout(order: Order) -> None:
    await step(enter, "workflows", order.amount, undo=strike)
    await step(charge, order)
    await step(announce, order, pivot=True)
    await sleep(0.5)
    await step(enter, "processes", int(await step(render, order.amount), 16))


@paid.subscribe(group="mail")
async def thank(order: Order) -> None:
    await points.update(order.customer, lambda counter: counter.add(order.amount))
    await mail.start(order.amount)


@app.transactional
async def ring_up(txn: Transaction, order: Order, total: int, lease: Lease) -> None:
    txn.fence(lease)
    txn.put(books, "locks", total)
    txn.put(receipts, order.id, True, ttl_s=KEPT_S)


@paid.subscribe(group="till", repeatable=True)
async def pay_in(order: Order) -> None:
    """Read outside of the transaction, so that only the lock keeps this book right."""
    async with app.lock("till") as lease:
        if not await receipts.get(order.id):
            await ring_up(order, await books.get("locks", 0) + order.amount, lease)


@paid.subscribe(group="trays")
async def fill_trays(order: Order, txn: Transaction) -> None:
    for book in ("leaders", "schedules"):
        txn.put(trays, book, await txn.get(trays, book, 0) + order.amount)


@app.transactional
async def empty_tray(txn: Transaction, book: str) -> None:
    txn.put(books, book, await txn.get(books, book, 0) + await txn.get(trays, book, 0))
    txn.delete(trays, book)


@app.every(2)
async def sweep() -> None:
    await empty_tray("schedules")


@app.leader("clerk")
async def clerk(_lease: Lease) -> None:
    while True:
        with suppress(CoterieError):
            await empty_tray("leaders")
        await asyncio.sleep(2)


@service(app)
class Desk:
    @idempotent
    async def buy(self, order: Order) -> None:
        await carts.put(order.id, order, ttl_s=5)
        await enter("calls", order.amount)
        await checkout.options(id=order.id).run(order)

    async def totals(self) -> dict[str, int]:
        """Return the books, and how much there is of what must be gone in the end."""
        totals = {"left over": 0, "unfinished": 0} | {item.key: item.value async for item in books.scan()}
        totals["views"] = sum([item.value async for item in spent.scan()])
        totals["eventual"] = sum([item.value.value async for item in points.scan(fresh=True)])
        for left in (carts, app.declared(StrongMap)["Account"]):
            totals["left over"] += len([item async for item in left.scan()])
        for workflow in (checkout, mail, render):
            totals["unfinished"] += len(
                await workflow.find("scheduled", "queued", "retrying", "waiting", "running", "parked")
            )
        return totals
