"""The whole app of `features.py`. As a program, it creates the tables and runs a node."""

import os
import sys
from dataclasses import dataclass, field
from pathlib import Path
from tempfile import mkdtemp

import sqlalchemy as sa
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import Session, sessionmaker

from coterie import Transaction, step
from coterie.__main__ import main
from coterie.actors import Actor, actor
from coterie.events import Topic, View
from coterie.replicated import AddWinsSet, EventualMap
from coterie.services import client, service

from ._feature_models import Report
from ._feature_protocol import finish
from ._feature_runs import app
from ._feature_values import Order, orders, rotated

_SERVED = """
[services.workflows]
echo_number = []
echo_dicts = []
echo_orders = []
echo_report = []
take_dicts = []
collect = ["ordered"]
review = ["revise"]
publish = ["latest"]
"""

_url = sa.make_url(os.environ["FEATURE_POSTGRES"])
_engine = sa.create_engine(_url.set(drivername="postgresql+psycopg"))
_metadata = sa.MetaData()
_sales = sa.Table("sales", _metadata, sa.Column("id", sa.Uuid), sa.Column("customer", sa.Text))
sessions = sessionmaker(_engine)
async_sessions = async_sessionmaker(create_async_engine(_url.set(drivername="postgresql+asyncpg")))
db = app.sqlalchemy(sessions, _metadata)
async_db = app.sqlalchemy(async_sessions, name="async")

baskets = app.map("baskets", list[Order])
archive = app.map("archive", Order)
counts = app.map("counts", int)
tags = EventualMap(app, "tags", AddWinsSet[str])
unread = Topic(app, "unread", list[Order])
consumed = Topic(app, "consumed", Order, key=lambda order: order.customer.name)
folded = Topic(app, "folded", Order, key=lambda order: order.customer.name)


@app.task
async def echo_report(given: Report) -> Report:
    return given


@db.transaction
def sell(session: Session, order: Order) -> None:
    session.execute(_sales.insert(), {"id": order.id, "customer": order.customer.name})


@app.workflow
async def in_transactions(count: int) -> None:
    for order in orders(count):
        await step(sell, order)


@app.transactional
async def bundle(txn: Transaction, keys: list[str]) -> None:
    txn.put(baskets, "bundle", [order for key in keys if (order := await txn.get(archive, key))])


@consumed.subscribe(group="features")
async def consume(order: Order) -> None:
    finish()


def _count(total: int, order: Order) -> int:
    finish()
    return total + len(order.positions)


View(app, folded, into=counts, fold=_count, initial=0)


@service(app)
class Mirror:
    async def echo(self, given: list[Order]) -> list[Order]:
        return given


@dataclass
class Content:
    orders: list[Order] = field(default_factory=list[Order])


@actor(app)
class Cart(Actor[Content]):
    async def fill(self, count: int) -> None:
        self.state.orders = list(orders(count))

    async def rotate(self) -> None:
        self.state.orders = rotated(self.state.orders)


mirror = client(app, Mirror)


async def fill_basket(count: int) -> str:
    """Return the key of a basket with so many orders."""
    await baskets.put(str(count), orders(count))
    return str(count)


async def fill_archive(count: int) -> list[str]:
    """Return so many keys of the archive, which are the only ones with the prefix `COUNT/`."""
    entries = {f"{count}/{order.id}": order for order in orders(count)}
    await archive.put_many(entries, atomic=False)
    return list(entries)


async def fill_cart(count: int) -> Cart:
    """Return the cart with the key `count`, which has so many orders."""
    cart = client(app, Cart).for_key(str(count))
    await cart.fill(count)
    return cart


async def fill_tags(count: int) -> str:
    """Return the key of a set with so many elements."""
    await tags.put(str(count), {str(order.id) for order in orders(count)}, durable=True)
    return str(count)


def tag(draft: AddWinsSet[str]) -> None:
    """Add an element to a set."""
    draft.add("urgent")


if __name__ == "__main__":
    _metadata.create_all(_engine)
    os.chdir(mkdtemp(dir=Path.cwd()))  # The commands' smaller app would refuse the table `services`.
    Path("coterie.toml").write_text(_SERVED, encoding="utf-8")
    sys.argv[1:] = [
        "run",
        "__main__:app",
        "--json",
        "--log-level=error",
        "--http",
        os.environ["FEATURE_HTTP"],
    ]
    main()
