"""Tasks that write what they do into a file, which the test reads without Coterie's help."""

import os
import threading
import time
from contextlib import contextmanager
from pathlib import Path

from celery import shared_task
from django.db import transaction

from coterie import receive, step
from coterie.django import app, db

from .models import Payment

ORACLE = Path(os.environ["ORACLE"])


def record(job, event):
    with (ORACLE / "events").open("a") as file:
        file.write(f"{job} {event} {os.environ['CONTAINER']} {time.time()}\n")


@contextmanager
def recorded(job):
    record(job, "began")
    yield
    record(job, "ended")


def wait_for_the_test(job):
    with recorded(job):
        while not (ORACLE / "finish").exists():
            time.sleep(0.2)


def pay(job, seconds=0.1):
    record(job, "began")
    Payment.objects.create(job=job)
    time.sleep(seconds)
    transaction.on_commit(lambda: record(job, "ended"))


@shared_task
def mail(job):
    with recorded(job):
        time.sleep(0.2)


@shared_task
@db.transaction
def charge(job):
    pay(job)


@shared_task
@db.transaction
def slow_charge(job):
    """Keep a transaction open until the test has taken the database away."""
    pay(job, seconds=1)


@shared_task
def long_import(job):
    wait_for_the_test(job)


@app.task
def notify(job: str) -> None:
    with recorded(job):
        time.sleep(1)


@app.task
@db.transaction
def refund(job: str) -> None:
    pay(job)


@app.workflow
async def long_export(job: str) -> None:
    await step(wait_for_the_test, job)


@app.task
def render(job: str) -> None:
    """Keep 32 threads computing in the node's own process, for longer than a node may be silent."""
    all_started = threading.Barrier(32)

    def compute():
        all_started.wait()
        while time.monotonic() < until:
            sum(number * number for number in range(1000))

    until = time.monotonic() + 35
    threads = [threading.Thread(target=compute) for _ in range(32)]
    with recorded(job):
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()


city = app.signal("city", str)
lines = app.output("lines", str)


async def visit(name: str) -> None:
    await lines.write(f"Greetings from {name}")


@app.workflow
async def tour() -> None:
    await step(visit, await receive(city))


CELERY = {"mail": mail, "charge": charge, "slow_charge": slow_charge, "long_import": long_import}
NATIVE = {"notify": notify, "refund": refund, "long_export": long_export, "render": render}
