"""A Celery project without Django. Only its broker and its last lines are Coterie's."""

import json
import logging
import os
import signal
import time
from pathlib import Path
from uuid import uuid4

import sqlalchemy as sa
from celery import Celery, Task, signals
from celery.backends.filesystem import FilesystemBackend
from celery.exceptions import Reject, SoftTimeLimitExceeded
from sqlalchemy.orm import Session

from coterie import App, step
from coterie.celery import CeleryWorker

FOLDER = Path(os.environ["SHOP_FOLDER"])
if os.environ.get("SHOP_IS_IMPATIENT"):
    from coterie._core.node import hangs
    from coterie.celery import tracing

    hangs._LOOK_S = hangs._GRACE_S = hangs._WITHOUT_TIMEOUT_S = hangs._READ_AGAIN_S = 0.2
    tracing._REPORT_STACKS_S = 0.2


class AtomicFiles(FilesystemBackend):
    """Replaces a result atomically, as Redis and databases do. Celery's class mixes two concurrent writes."""

    def set(self, key, value):
        temporary = uuid4().hex.encode()
        super().set(temporary, value)
        os.replace(self._filename(temporary), self._filename(key))  # noqa: PTH105 - the names are bytes


celery = Celery(
    "shop",
    broker=f"coterie+sqlite:///{FOLDER / 'engine.db'}",
    backend=f"{__name__}:AtomicFiles+file://{FOLDER / 'results'}",
)
celery.conf.task_routes = {"mail.*": {"queue": "mail.bulk"}}
celery.conf.update(json.loads(os.environ.get("SHOP_SETTINGS", "{}")))

app = App("celery-shop")
worker = CeleryWorker(app, celery)
metadata = sa.MetaData()
sales = sa.Table("sales", metadata, sa.Column("item", sa.String))
engine = sa.create_engine(f"sqlite:///{FOLDER / 'shop.db'}", poolclass=sa.NullPool)
db = app.sqlalchemy(engine, metadata)


def write(name, line=""):
    with (FOLDER / f"{name}.log").open("a") as file:
        file.write(f"{line}\n")


def lines(name):
    path = FOLDER / f"{name}.log"
    return path.read_text().splitlines() if path.exists() else []


def sold():
    with engine.connect() as connection:
        return connection.scalars(sa.select(sales.c.item)).all()


@app.lifespan
async def record_node():
    write("nodes", os.getpid())
    yield


@signals.worker_ready.connect
def record_ready(sender, **_):
    write("ready", sender.hostname)


@signals.worker_shutting_down.connect
def record_stopping(**_):
    write("stopping")


@signals.task_received.connect
def record_received(request, **_):
    write("received", request.id)


@celery.task(name="add", shared=False)
def add(a, b):
    return a + b


@celery.task(name="logged_run", shared=False)
def logged_run():
    return logging.makeLogRecord({}).coterie_run


@celery.task(name="total", shared=False)
def total(numbers):
    return sum(numbers)


@celery.task(name="note", shared=False)
def note(name, line=None):
    write(name, time.time() if line is None else line)


@celery.task(name="mail.send", bind=True, shared=False)
def send_mail(self):
    return self.request.delivery_info["routing_key"], os.getpid()


@celery.task(name="flaky", autoretry_for=(OSError,), retry_kwargs={"countdown": 0}, bind=True, shared=False)
def flaky(self, failures):
    if self.request.retries < failures:
        raise OSError("busy")
    return self.request.retries


@celery.task(name="postponing", bind=True, shared=False)
def postponing(self, text, seconds):
    if not self.request.retries:
        raise self.retry(countdown=seconds)
    return len(text)


@celery.task(name="rejecting", acks_late=True, bind=True, shared=False)
def rejecting(self):
    if not self.request.delivery_info["redelivered"]:
        raise Reject(requeue=True)
    return "again"


class Noting(Task):
    def __call__(self, *args, **kwargs):
        return super().__call__(*args, **kwargs)

    def on_failure(self, error, task_id, *_):
        write(task_id, f"hook {error!r} {self.request.id == task_id}")


@celery.task(name="broken", base=Noting, shared=False)
def broken():
    raise ValueError("no good")


@celery.task(name="nap", shared=False)
def nap(name, seconds=600):
    write(name, os.getpid())
    try:
        time.sleep(seconds)
    except SoftTimeLimitExceeded:
        return "interrupted"
    return "rested"


def wait_for_release(name):
    write("began", name)
    while not lines("released"):
        time.sleep(0.05)
    return name


@celery.task(name="hold", shared=False)
def hold(name):
    return wait_for_release(name)


@celery.task(name="hold_late", acks_late=True, shared=False)
def hold_late(name):
    return wait_for_release(name)


@celery.task(name="hold_sale", shared=False)
@db.transaction
def hold_sale(session: Session, name):
    session.execute(sales.insert().values(item=name))
    return wait_for_release(name)


@celery.task(name="die", shared=False)
def die():
    os.kill(os.getpid(), signal.SIGKILL)


@celery.task(name="limited", rate_limit="1/h", shared=False)
def limited():
    write("limited")


@signals.task_postrun.connect
def die_after_the_commit(task, args, **_):
    # The signal is global, and tests that run their own tasks may have imported this module.
    if task.app is celery and task.name == "sell" and not lines(args[0]):
        write(args[0])
        os.kill(os.getpid(), signal.SIGKILL)


@celery.task(name="sell", shared=False)
@db.transaction
def sell(session: Session, item):
    session.execute(sales.insert().values(item=item))
    return f"{item} sold"


@app.workflow
async def double(number: int) -> int:
    return await step(add, number, number)


@celery.task(name="start", shared=False)
def start(number):
    return double.sync.start(number).id


gpu = app.queue("gpu")


@app.task
def hold_natively(name: str) -> str:
    return wait_for_release(name)


@app.task
def count_down(number: int) -> int:
    if number:
        return count_down.sync.start(number - 1).result()
    return 0
