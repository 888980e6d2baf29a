"""Groups stand for books here, so that the app needs no migrations."""

import asyncio
import os
import time
from pathlib import Path

from celery import shared_task, signals
from django.contrib.auth.models import Group
from django.db import transaction

from coterie import Retry, current_run, step
from coterie.django import app, db


def add_book(title):
    Group.objects.create(name=f"{title} {Group.objects.filter(name__startswith=title).count() + 1}")
    time.sleep(float(os.environ.get("SHELVING_S", "0")))


@shared_task
def shelve(title):
    add_book(title)


@app.task
def shelve_natively(title: str) -> None:
    add_book(title)
    time.sleep(0.05)


@shared_task(coterie_transactional=False)
def shelve_regardless(title):
    add_book(title)


@shared_task(acks_late=True)
def shelve_at_least_once(title):
    add_book(title)


@shared_task(bind=True)
@db.transaction
def shelve_once(self, title="untitled", retries=0, then=None):
    add_book(title)
    if then:
        shelve_once.delay(then)
    if self.request.retries < retries:
        raise self.retry(countdown=0)


shelve_atomically = db.transaction(add_book)


@shared_task(bind=True)
def shelve_three_ways(self):
    async def shelve_from_async_code():
        await shelve_atomically("awaited")

    shelve_atomically("called")
    shelve_atomically.sync("blocking")
    asyncio.run(shelve_from_async_code())
    if not self.request.retries:
        raise self.retry(countdown=0)
    add_book("done")


@shared_task
@db.transaction
def replace_all(title):
    deleted = Group.objects.all().delete()
    add_book(title)
    return deleted


@shared_task(bind=True)
def retry_in_atomic(self):
    with transaction.atomic():
        if not self.request.retries:
            raise self.retry(countdown=0)
        add_book("retried")


@shared_task
def remind(loan, customer):
    """Of ten loans, seven fail in one way, two in other ways, and one succeeds."""
    if loan % 10 < 7:
        raise ConnectionError("the mail server does not answer")
    if loan % 10 == 7:
        raise KeyError("address")
    if loan % 10 == 8:
        raise ValueError(f"the loan <b>{loan}</b> has no date")


@shared_task
def charge(order):
    if order < 249:
        raise OSError(f"503 service unavailable for order {order}")
    if order < 261:
        raise OSError("402 card declined")


@shared_task
def needs_a_file(name):
    add_book(Path(name).read_text())


@shared_task
def wait_for_file(name):
    while not Path(name).exists():
        time.sleep(0.05)


@signals.celeryd_init.connect
def report_to_sentry(**_):
    if os.environ.get("WITH_BEAT"):
        import sentry_sdk
        from sentry_sdk.integrations.celery import CeleryIntegration

        def note(event, _hint):
            with Path("sentry.txt").open("a") as file:
                file.write(f"{event['extra']['celery-job']['task_name']}\n")

        sentry_sdk.init(
            "http://key@127.0.0.1:9/1",
            before_send=note,
            integrations=[CeleryIntegration()],
            auto_enabling_integrations=False,
            send_client_reports=False,
        )


@app.task(retry=Retry(attempts=2, base_s=0.01))
async def look_up(title: str) -> str:
    if current_run().attempt == 1:
        raise ConnectionError("<b>busy</b>")
    return f"shelf of {title}"


async def stamp(shelf: str, password: str) -> None:
    raise KeyError("ink")


@app.workflow
async def lend(title: str) -> None:
    await step(stamp, await step(look_up, title), "hunter2", retry=Retry(attempts=1))


async def glue(title: str) -> str:
    return title


@app.workflow
async def bind(title: str) -> None:
    await step(stamp, await step(glue, title, pivot=True), "hunter2", retry=Retry(attempts=1))
