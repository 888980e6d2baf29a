"""Nothing but the search for `tasks.py` imports this on a node."""

import os
from contextlib import suppress
from importlib import import_module

import django
from django.db import DatabaseError, connection, transaction
from orders.models import Order, Product
from psycopg.sql import SQL

from coterie import Retry, receive
from coterie.django import app, db
from coterie.events import Topic

ONCE = Retry(attempts=1)
news = Topic(app, "news", str)


@app.task
def note(word: str) -> int:
    return Order.objects.create(sku=word, quantity=1).pk


@app.task
async def note_later(word: str) -> int:
    return (await Order.objects.acreate(sku=word, quantity=1)).pk


@app.task(process=True)
def note_elsewhere(word: str) -> int:
    note.function(word)
    return os.getpid()


@app.task(retry=Retry(attempts=3))
def announce_until_it_works(word: str) -> None:
    attempt = Product.objects.create(sku=f"attempt {Product.objects.count()}", stock=0).sku
    with transaction.atomic():
        news.sync.publish(word)
        transaction.set_rollback(attempt == "attempt 0")
    if attempt != "attempt 2":
        raise ValueError(attempt)


heard = app.signal("heard", str)


@app.workflow
async def listen() -> str:
    return await receive(heard)


@app.task
def note_through_another(word: str) -> int:
    return note.sync(word)


@news.subscribe(group="notes")
def note_news(word: str) -> None:
    note.function(word)


@app.task(retry=ONCE)
@db.transaction
def misbehave(how: str) -> None:
    note.function(how)
    match how:
        case "commit":
            transaction.commit()
        case "raise":
            raise ValueError(how)
        case "write elsewhere":
            Product.objects.using("other").create(sku=how, stock=1)
        case "read elsewhere":
            Product.objects.using("other").count()
        case "swallow":
            with suppress(DatabaseError):
                Product.objects.create(sku="nothing", stock=None)
        case "swallow raw":
            with suppress(DatabaseError), connection.cursor() as cursor:
                cursor.execute("SELECT nothing")
        case "savepoint":
            with suppress(DatabaseError), transaction.atomic():
                db.start(note, "lost")
                note.sync.start("lost")
                news.sync.publish("lost")
                Product.objects.create(sku="nothing", stock=None)


@db.transaction
def note_twice(word: str) -> None:
    note.function(word)
    if word == "first":
        transaction.on_commit(lambda: note_twice("after the commit"))


@app.task(retry=ONCE)
def note_with_a_hook() -> None:
    note_twice("first")


@db.transaction
def count_orders() -> int:
    query = "SELECT count(*) FROM orders_order"
    with connection.cursor() as cursor:
        cursor.execute(SQL(query) if connection.vendor == "postgresql" else query)
        return cursor.fetchone()[0]


@db.transaction
def note_after_an_empty_update(word: str) -> None:
    with connection.cursor() as cursor:
        cursor.executemany("UPDATE orders_order SET sku = %s", [])
        cursor.cursor.execute(f"UPDATE orders_order SET sku = sku || '{word}'")


@app.task(retry=Retry(attempts=2, base_s=0.01))
def wait_for_an_order() -> int:
    if not (count := count_orders()):
        note.function("late")
        raise LookupError
    return count


@app.task(retry=Retry(attempts=2, base_s=0.01))
def fail_after_a_hidden_write() -> None:
    note_after_an_empty_update("!")
    raise ValueError


@app.task(process=True, retry=Retry(attempts=2, base_s=0.01))
def fail_after_a_start(word: str) -> None:
    db.start(note, word)
    raise ValueError(word)


@db.transaction(isolation="SERIALIZABLE")
def isolation() -> str:
    with connection.cursor() as cursor:
        cursor.execute("SHOW transaction_isolation" if connection.vendor == "postgresql" else "SELECT ''")
        return cursor.fetchone()[0]


if django.VERSION >= (6,):
    app.queue("single", concurrency=1)
    import_module("probe.jobs")
