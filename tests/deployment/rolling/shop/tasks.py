"""The background work of an order, and a schedule."""

import asyncio

from books.models import effect, insert
from celery import shared_task

import coterie
from coterie import Retry, SchedulePolicy, Tick, current_run, receive, sleep, step
from coterie.django import app, db
from coterie.events import Topic
from coterie.services import client

TICK_S = 2

placed = Topic(app, "placed", int, key=lambda order: str(order % 7))
paid = app.signal("paid", int)
printer = app.queue("printer", concurrency=1)


@app.error
class Declined(Exception):
    pass


class Parcels:
    async def send(self, order: int) -> None: ...


parcels = client(app, Parcels, app="depot")


@db.transaction
def reserve(order: int) -> None:
    insert("reserved", order)


@db.transaction
def put_back(order: int) -> None:
    insert("put back", order)


def charge(order: int) -> None:
    if order % 5 == 0:
        raise Declined


async def call_depot(order: int) -> None:
    await parcels.send(order)
    await effect("called", order)


@app.workflow
async def ship(order: int) -> None:
    await sleep(1)
    await step(call_depot, order, timeout_s=300)  # The default of a call is too short for a slow machine.


@app.workflow
async def checkout(order: int) -> None:
    await step(reserve, order, undo=put_back)
    await receive(paid)
    await step(charge, order)
    await step(ship, order)
    await step(effect, "completed", order)


@app.task(retry=Retry(attempts=5))
def send_invoice(order: int) -> None:
    effect.sync("before the error", order)
    if current_run().attempt == 1:
        raise ConnectionError("the first attempt fails")
    effect.sync("after the error", order)


@app.task(queue=printer)
@db.transaction
def print_label(order: int) -> None:
    insert("label", order)


@shared_task
@db.transaction
def send_mail(order: int) -> None:
    insert("mail", order)


@placed.subscribe(group="statistics")
@db.transaction
def count(order: int) -> None:
    insert("counted", order)


@app.every(TICK_S, policy=SchedulePolicy(missed="all", overlap="allow"))
async def sweep(tick: Tick) -> None:
    """With this policy, the numbers of the ticks have no gaps."""
    await effect("tick", round(tick.due) // TICK_S)


@app.task
async def hang(number: int, version: str) -> None:
    """Hang in one release, so that a kill is sure to interrupt a task that has committed."""
    await effect("before the kill", number)
    if coterie.__version__ == version:
        await asyncio.Event().wait()
    await effect("after the kill", number)
