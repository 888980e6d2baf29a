"""Stands in for a web process. A request is a line such as `place 7`, and the answer is a line too."""

import sys

from books.models import insert
from django.db import connection, transaction

import coterie
from coterie.django import db

from . import tasks


@transaction.atomic
def place(order: int) -> None:
    insert("placed", order)
    db.start(tasks.checkout.options(id=str(order)), order)
    db.start(tasks.send_invoice, order)
    db.start(tasks.print_label, order)
    db.add(tasks.placed.event(order))
    tasks.send_mail.apply_async([order], countdown=order % 3)


@transaction.atomic
def place_slowly(order: int) -> None:
    """Answer with the id of PostgreSQL's process, and keep the transaction open until the next line."""
    place(order)
    with connection.cursor() as cursor:
        cursor.execute("SELECT pg_backend_pid()")
        print(cursor.fetchone()[0], flush=True)
    sys.stdin.readline()


def pay(order: int) -> None:
    db.signal(tasks.checkout.handle(str(order)), tasks.paid, order)


def hang(number: int) -> None:
    db.start(tasks.hang, number, coterie.__version__)


def serve() -> None:
    views = {view.__name__: view for view in (place, place_slowly, pay, hang)}
    print(coterie.__version__, flush=True)
    for line in sys.stdin:
        view, number = line.split()
        views[view](int(number))
        print("done", flush=True)
