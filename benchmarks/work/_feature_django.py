"""The Django project of `features.py`: its declarations, its caller, which uses `db`, and its node."""

import sys

import django
from django.core.management import call_command
from django.db import connection, transaction

from coterie import receive, step
from coterie.django import app, db
from coterie.events import Topic

from ._feature_protocol import Case, finish, obey
from ._feature_values import Dicts, Order, dicts, orders

ordered = app.signal("ordered", Order)
consumed = Topic(app, "consumed", Order, key=lambda order: order.customer.name)


@app.task
def take_dicts(given: Dicts) -> None:
    finish()


@app.task
def take_order(order: Order) -> None:
    finish()


@app.workflow
async def collect(count: int) -> None:
    for _ in range(count):
        await receive(ordered)


@db.transaction
def sell(order: Order) -> None:
    with connection.cursor() as cursor:
        cursor.execute("INSERT INTO sales VALUES (%s, %s)", [order.id, order.customer.name])


@app.workflow
async def in_transactions(count: int) -> None:
    for order in orders(count):
        await step(sell, order)


@consumed.subscribe(group="features")
def consume(order: Order) -> None:
    finish()


def start_many(given: list[Order]) -> None:
    db.start_many(take_order, zip(given))


def signal(given: list[Order]) -> None:
    run = db.start(collect, len(given))
    for order in given:
        db.signal(run, ordered, order)
    run.sync.result()


def publish(given: list[Order]) -> None:
    for order in given:
        db.add(consumed.event(order))


def start(given: Dicts) -> None:
    db.start(take_dicts, given)


CASES = {
    "start": Case(dicts, start),
    "start_many": Case(orders, transaction.atomic(start_many)),
    "start in a transaction": Case(dicts, transaction.atomic(start)),
    "signal a run": Case(orders, signal),
    "SQL transactions as steps": Case(int, lambda count: db.start(in_transactions, count).sync.result()),
    "topic, publish and consume": Case(orders, transaction.atomic(publish)),
}


def work() -> None:
    call_command("migrate", verbosity=0)
    with connection.cursor() as cursor:
        cursor.execute("CREATE TABLE sales (id uuid, customer text)")
    call_command("coterie", "run", "--json", "--log-level=error", "--http=off")


if __name__ == "__main__":
    django.setup()
    if sys.argv[1] == "work":
        work()
    else:
        obey(CASES)
