"""Handlers that pass their `Event` on, and are stopped in the attempt that the event's value names.

`python handlers.py begin` leaves them in flight, and `finish` completes them and prints what has happened.
"""

from __future__ import annotations

import asyncio
import json
import os
import sys

import sqlalchemy as sa
from sqlalchemy.orm import Session

from coterie import App, Retry
from coterie.events import Event, Topic
from coterie.testing import Cluster

ATTEMPTS = [1, 2, 12]

app = App("handlers")
metadata = sa.MetaData()
charges = sa.Table("charges", metadata, sa.Column("number", sa.Integer))
engine = sa.create_engine("sqlite:///charges.db")
db = app.sqlalchemy(engine, metadata)
orders = Topic(app, "orders", int, key=str)
copies = Topic(app, "copies", Event[int])
seen = app.map("seen", Event[int])
arrived: asyncio.Queue[int] = asyncio.Queue()


@app.task
async def ship(event: Event[int]) -> None: ...


@db.transaction
def charge(session: Session, event: Event[int]) -> None:
    session.execute(charges.insert().values(number=event.value))


@orders.subscribe_events(group="billing", retry=Retry(attempts=20, base_s=0), handover_s=0)
async def on_order(event: Event[int]) -> None:
    if event.attempt < event.value:
        raise ConnectionError
    await ship.start(event)
    await copies.publish(event)
    await charge(event)
    await seen.put(event.id, event)
    arrived.put_nowait(event.value)
    if sys.argv[1] == "begin":
        await asyncio.Event().wait()


async def main() -> None:
    metadata.create_all(engine)
    async with Cluster(app, nodes=1, engine=os.environ["COTERIE_ENGINE"]) as cluster:
        if sys.argv[1] == "begin":
            await orders.publish_many(ATTEMPTS)
            for _ in ATTEMPTS:
                await arrived.get()
            return
        await cluster.run_until_idle(300)
        with engine.connect() as connection:
            happened = {
                "handled": [arrived.get_nowait() for _ in range(arrived.qsize())],
                "charged": list(connection.scalars(charges.select())),
                "shipped": [each["event"].value for each in await cluster.started(ship)],
                "copied": [each.value for each in await cluster.published(copies)],
            }
    print(json.dumps({name: sorted(values) for name, values in happened.items()}))


if __name__ == "__main__":
    asyncio.run(main())
