"""A program for type checkers, which must report exactly the lines marked as wrong. It never runs."""

from collections.abc import AsyncIterator, Generator, Iterator
from dataclasses import dataclass
from typing import Any, assert_type

from sqlalchemy import create_engine
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

from coterie import App, Handle, Item, Lease, Retry, Tick, Transaction, step
from coterie._core.concurrency.synchronous import Synchronous
from coterie.actors import Actor, actor
from coterie.events import Event, Topic
from coterie.ledger import Ledger, Receipt
from coterie.replicated import CausalMap, EventualMap, LargeMap, PNCounter
from coterie.services import RateLimit, client, service
from coterie.testing import Cluster
from coterie.testing.sync_types import BlockingCluster
from coterie.types import BlockingHandle, BlockingStoredSchedule


@dataclass
class Limits:
    most: int = 1


app = App("shop")
stock, loose = app.map("stock", int), app.map("loose", dict[str, Any])
likes = EventualMap(app, "likes", PNCounter)
sold, approved, progress = Topic(app, "sold", str), app.signal("approved", bool), app.query("progress", float)
db, async_db = app.sqlalchemy(create_engine("")), app.sqlalchemy(create_async_engine(""), name="other")


@app.task
def plain(order: int, note: str = "") -> str:
    return f"{order}{note}"


@app.task
async def waiting(order: int) -> bytes:
    return bytes(order)


@app.task(retry=Retry(attempts=2), process=True)
def heavy(order: int) -> float:
    return order


@app.task(timeout_s=1)
async def brief(order: int) -> bool:
    return bool(order)


@app.task
def vague(payload: dict[str, Any]) -> int:
    return len(payload)


@app.task
async def vague_too(payload: dict[str, Any]) -> int:
    return len(payload)


@app.transactional
async def sell(txn: Transaction, item: str) -> int:
    return await txn.get(stock, item, 0)


@db.transaction
def book(session: Session, order: int) -> int:
    return order


@db.transaction(isolation="SERIALIZABLE")
def unbook(session: Session, order: int) -> None: ...


@async_db.transaction
async def ship(session: AsyncSession, order: int) -> str:
    return str(order)


@async_db.transaction(idle_s=5)
async def recall(session: AsyncSession, order: int) -> None: ...


def charge(order: int) -> str:
    return str(order)


def refund(order: int) -> None: ...


def shout(text: str) -> None: ...


@app.workflow
async def checkout(order: int) -> int:
    assert_type(await step(charge, order, undo=refund), str)
    assert_type(await step(charge, order=order), str)
    assert_type(await step(book, order, undo=unbook), int)
    assert_type(await step(ship, order, undo=recall), str)
    assert_type(await step(waiting, order), bytes)
    assert_type(await step(heavy.local, order, timeout_s=1), float)
    await step(charge, "one")  # wrong
    await step(charge, order, undo=shout)  # wrong
    await step(book)  # wrong
    return order


@sold.subscribe(group="plain")
def count(item: str) -> None: ...


@app.every(60)
def sweep() -> None: ...


@app.cron("0 3 * * *")
def report(tick: Tick) -> None: ...


@service(app)
class Till:
    async def total(self, cents: int) -> int:
        return cents

    def rounded(self, cents: int) -> float:
        return cents

    async def details(self) -> dict[str, Any]:
        return {}

    async def lines(self) -> AsyncIterator[str]:
        yield ""


@actor(app)
class Cart(Actor[Limits]):
    async def add(self, item: str) -> int:
        return len(item)


def declarations() -> None:
    app.task(proces=True)  # wrong
    app.task(timeout_s="1")  # wrong
    sold.subscribe(group="numbers")(refund)  # wrong
    db.transaction(charge)  # wrong
    async_db.transaction(charge)  # wrong


async def tasks() -> None:
    assert_type(await plain(1), str)
    assert_type(await plain.start(1, note="x"), Handle[str])
    assert_type(await waiting.options(id="x").start(1), Handle[bytes])
    assert_type(await heavy.local(1), float)
    assert_type(await brief.options(after_s=1).run(1), bool)
    assert_type(await vague.local({}), int)
    assert_type(await vague_too.local({}), int)
    await plain.start("one")  # wrong
    await brief.local()  # wrong


def runs() -> None:
    assert_type(plain.sync(1), str)
    assert_type(plain.sync.local(1, note="x"), str)
    assert_type(vague.sync.local({}), int)
    assert_type(waiting.sync.options(id="x").start(1), BlockingHandle[bytes])
    assert_type(checkout.sync.options(id="x").run(1), int)
    assert_type(checkout.sync.start_many([(1,)], id=str), list[BlockingHandle[int]])
    run = checkout.sync.options(id="x").with_signal(approved, True).start(1)
    assert_type(run.fork("charge").result(), int)
    assert_type(run.follow(progress), Iterator[float])
    assert_type(checkout.handle("x").sync.result(), int)
    assert_type(app.schedules(checkout).sync.add("x", 1, every_s=5), BlockingStoredSchedule)
    sweep.sync.pause()
    plain.sync.start("one")  # wrong
    run.signal(approved, "yes")  # wrong
    checkout.sync.local(1)  # wrong


def state() -> None:
    assert_type(stock.sync.get("tea"), int | None)
    assert_type(stock.sync.update("tea", lambda count: count + 1, default=0), int)
    assert_type(stock.sync.scan(), Generator[Item[int]])
    assert_type(loose.sync.get_many(["tea"]), dict[str, dict[str, Any]])
    assert_type(likes.sync.get("tea"), PNCounter)
    assert_type(sell.sync("tea"), int)
    assert_type(sold.sync.dead_letters.read(), Iterator[Event[str]])
    with app.sync, app.sync.lock("stock") as lease, app.read_write_lock("prices").read.sync:
        assert_type(lease, Lease)
    stock.sync.put("tea", "many")  # wrong
    sold.sync.publish(1)  # wrong


class Printer(Synchronous):
    async def print(self, text: str) -> None: ...


def extensions(ledger: Ledger[str], limit: RateLimit, printer: Printer) -> None:
    assert_type(ledger.sync.prove(1), Receipt)
    assert_type(CausalMap(app, "seen", PNCounter).sync.delete("tea"), str)
    assert_type(LargeMap(app, "all", PNCounter).sync.get("tea"), PNCounter)
    assert_type(count.sync.lag(), int)
    printer.sync.print("a handle of another package has no stub, but can be used")
    limit.sync.acquire(units="many")  # wrong


def clients() -> None:
    till = client(app, Till)
    assert_type(app.sync(till.total)(1), int)
    assert_type(till.rounded(1), float)
    assert_type(app.sync(till.details)(), dict[str, Any])
    assert_type(app.sync(waiting.options().start)(1), BlockingHandle[bytes])
    assert_type(app.sync(till.lines)(), Iterator[str])
    assert_type(app.sync(client(app, Cart).for_key("ann").add)("tea"), int)
    app.sync(till.total)("one")  # wrong
    with Cluster(app).sync as cluster:
        assert_type(cluster, BlockingCluster)
        cluster.run_until_idle("long")  # wrong


def own_tables(session: Session, other: AsyncSession) -> None:
    assert_type(book.sync(1), int)
    assert_type(db.start(session, plain, 1, note="x"), Handle[str])
    assert_type(db.start(session, checkout.options(id="x"), 1), Handle[int])
    assert_type(db.start(session, plain.sync, 1), Handle[str])
    assert_type(db.start(session, checkout.sync.options(id="x"), 1), Handle[int])
    db.signal(session, checkout.sync.start(1), approved, True)
    db.add(session, sold.event("tea"))
    db.start(session, plain, "one")  # wrong
    db.start(other, plain, 1)  # wrong
    db.add(session, sold.event(1))  # wrong
    book.sync(session, 1)  # wrong


async def own_async_tables(session: AsyncSession, other: Session) -> None:
    assert_type(await ship(1), str)
    assert_type(await async_db.start(session, waiting, 1), Handle[bytes])
    await async_db.start(other, waiting, 1)  # wrong
    await async_db.signal(session, checkout.handle("x"), approved, "yes")  # wrong
