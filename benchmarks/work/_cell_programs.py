"""The processes of `distance.py` and `crowded.py`. Each that keeps running prints a line when it is ready.

python -m benchmarks.work._cell_programs NAME URL produce    places orders for each input line `WAY SECONDS`
python -m benchmarks.work._cell_programs NAME URL pgqueuer   is PgQueuer's worker
python -m benchmarks.work._cell_programs NAME URL COMMAND    is `coterie COMMAND`, with any further options
"""

import asyncio
import runpy
import sys
import time
from collections.abc import Callable
from importlib import import_module
from typing import Any

import asyncpg
import sqlalchemy as sa
from sqlalchemy.orm import Session

from coterie import App, sleep

from .._harness import loop_factory
from ._task_programs import say

PER_NODE = 4
SQL_IN_FLIGHT = (16, 64)
MANY_QUEUES = "shop-with-many-queues"
"""The name of the only app that declares 50 further queues, which would make each claim longer."""
_INSERT_ORDER = "INSERT INTO orders VALUES (1)"


async def job() -> None:
    """Do nothing."""


async def export() -> None:
    """Keep a slot busy."""
    await asyncio.sleep(3600)


async def campaign() -> None:
    """Hold a slot while asleep."""
    await sleep(86400)


def insert_order(session: Session) -> None:
    """Be a short transaction."""
    session.execute(sa.text(_INSERT_ORDER))


class Shop:
    """The app of one cell. Its tables are in the database at `url`."""

    def __init__(self, name: str, url: str) -> None:
        app = App(name)
        self.app = app
        self.metadata = sa.MetaData()
        sa.Table("orders", self.metadata, sa.Column("number", sa.Integer))
        self.engine = sa.create_engine(sa.make_url(url).set(drivername="postgresql+psycopg"))
        self.db = app.sqlalchemy(self.engine, self.metadata)
        self.job = app.task(job)
        self.export = app.task(queue=app.queue("exports", concurrency=2))(export)
        self.order = app.task(self.db.transaction(insert_order))
        self.at_once = {count: app.queue(f"at-once-{count}", per_node=count) for count in SQL_IN_FLIGHT}
        self.campaign = app.workflow(campaign)
        self.campaigns = app.queue("campaigns", per_key=1)
        self.unlimited = app.queue("unlimited", per_node=PER_NODE)
        self.limited = app.queue("limited", concurrency=100, per_node=1)
        self.backlogs = [app.queue(f"backlog{number}") for number in range(50) if name == MANY_QUEUES]

    def order_without_task(self) -> None:
        """Commit an order."""
        with self.engine.begin() as connection:
            connection.execute(sa.text(_INSERT_ORDER))

    def order_in_session(self) -> None:
        """Commit an order and its task in a session."""
        with Session(self.engine) as session, session.begin():
            session.execute(sa.text(_INSERT_ORDER))
            self.db.start(session, self.job)

    def order_on_connection(self) -> None:
        """Commit an order and its task on a connection of SQLAlchemy Core."""
        with self.engine.begin() as connection:
            connection.execute(sa.text(_INSERT_ORDER))
            self.db.start(connection, self.job)


async def connect_pgqueuer(url: str) -> tuple[Any, Any]:
    """Return a new connection, and PgQueuer's `Queries` on it."""
    pgqueuer = import_module("pgqueuer")
    connection = await asyncpg.connect(url)
    return connection, pgqueuer.Queries(pgqueuer.AsyncpgDriver(connection))


def pgqueuer_orders(url: str) -> Callable[[], None]:
    """Return what commits an order and its job in PgQueuer."""
    runner = asyncio.Runner(loop_factory=loop_factory)
    connection, queries = runner.run(connect_pgqueuer(url))

    async def order() -> None:
        async with connection.transaction():
            await connection.execute(_INSERT_ORDER)
            await queries.enqueue("job", None)

    return lambda: runner.run(order())


def produce(shop: Shop, url: str) -> None:
    """Place one order after the other, at least one for each input line, and print how many."""
    ways: dict[str, Callable[[], None]] = {
        "plain INSERT": shop.order_without_task,
        "session": shop.order_in_session,
        "Core connection": shop.order_on_connection,
    }
    say("ready")
    for line in sys.stdin:
        way, _, seconds = line.rpartition(" ")
        if way not in ways:  # PgQueuer may not be installed.
            ways[way] = pgqueuer_orders(url)
        end = time.monotonic() + float(seconds)
        orders = 0
        while orders == 0 or time.monotonic() < end:
            ways[way]()
            orders += 1
        say(str(orders))


async def work_for_pgqueuer(url: str) -> None:
    """Be PgQueuer's worker, with the largest batches that it allows for this concurrency."""

    async def take(_: object) -> None:
        await job()

    _, queries = await connect_pgqueuer(url)
    manager = import_module("pgqueuer").QueueManager(queries)
    manager.entrypoint("job")(take)
    say("ready")
    await manager.run(batch_size=PER_NODE // 2, max_concurrent_tasks=PER_NODE)


if __name__ == "__main__":
    cell, place, command, *options = sys.argv[1:]
    if command == "produce":
        produce(Shop(cell, place), place)
    elif command == "pgqueuer":
        asyncio.Runner(loop_factory=loop_factory).run(work_for_pgqueuer(place))
    else:
        app = Shop(cell, place).app
        sys.argv[1:] = [command, "__main__:app", "--engine", place, "--json", *options]
        runpy.run_module("coterie", run_name="__main__")
