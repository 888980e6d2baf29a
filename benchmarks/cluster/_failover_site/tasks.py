"""The background work of an order, a schedule, and the web process that places orders."""

import asyncio
import itertools
import time

from django.db import Error, connection, transaction

from coterie import SchedulePolicy, Tick, sleep, step
from coterie.django import app, db
from coterie.errors import Unavailable
from coterie.events import Topic

from .models import Effect, insert, note

_LOCKS = 4
_PAUSE_S = 0.25
_TICK_S = 2

placed = Topic(app, "placed", int, key=lambda order: str(order % _LOCKS))


@db.transaction
def effect(kind: str, number: int) -> None:
    insert(kind, number)


@app.task
def send_mail(order: int) -> None:
    Effect.objects.exists()  # Most plain tasks use the ORM, outside any transaction of Coterie.
    note("mailed", order)


@app.task
async def restock(order: int) -> None:
    shelf = order % _LOCKS
    async with app.lock(f"shelf/{shelf}") as lease:
        note(f"token/{shelf}", lease.token)
        await asyncio.sleep(2 * _PAUSE_S)  # So some lock is held whenever a fault begins.
    note("restocked", order)


@app.task
async def export() -> None:
    raise Unavailable("the archive has closed down")


@app.workflow
async def checkout(order: int) -> None:
    await step(effect, "reserved", order)
    await sleep(1)
    await step(effect, "shipped", order)


@placed.subscribe(group="statistics")
@db.transaction
def count(order: int) -> None:
    insert("counted", order)


@app.every(_TICK_S, policy=SchedulePolicy(missed="all", overlap="allow"))
async def sweep(tick: Tick) -> None:
    """With this policy, the numbers of the ticks have no gaps."""
    await effect("tick", round(tick.due) // _TICK_S)


@transaction.atomic
def place(order: int) -> None:
    insert("placed", order)
    db.start(send_mail, order)
    db.start(restock, order)
    db.start(checkout.options(id=str(order)), order)
    db.add(placed.event(order))


def send_load() -> None:
    """Place orders until the process is killed. An order that fails is not tried again."""
    # A view's connection is the application's own, so it needs its own limits. The nodes get none of these.
    limits = {"connect_timeout": 2, "tcp_user_timeout": 5000, "keepalives_idle": 2, "keepalives_interval": 1}
    connection.settings_dict["OPTIONS"] |= limits
    for order in itertools.count():
        try:
            place(order)
        except Error:
            connection.close()
        time.sleep(_PAUSE_S)
