"""A Celery project without Django. Only its broker and its last lines are Coterie's."""

import os
import signal
import time
from pathlib import Path

import sqlalchemy as sa
from celery import Celery, Task, signals
from celery.exceptions import Reject, SoftTimeLimitExceeded
from sqlalchemy.orm import Session

from coterie import App, step
from coterie.celery import CeleryWorker

FOLDER = Path(os.environ["SHOP_FOLDER"])

celery = Celery("shop", broker="coterie://celery-shop", backend=f"file://{FOLDER / 'results'}")
celery.conf.task_routes = {"mail.*": {"queue": "mail.bulk"}}
celery.conf.worker_prefetch_multiplier = 1
if every_s := os.environ.get("SHOP_EVERY_S"):
    celery.conf.beat_schedule = {"tick": {"task": "note", "schedule": float(every_s), "args": ["tick"]}}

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


@celery.task(name="add", shared=False)
def add(a, b):
    return a + b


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
def nap(name, seconds=60):
    write(name, os.getpid())
    try:
        time.sleep(seconds)
    except SoftTimeLimitExceeded:
        return "interrupted"
    return "rested"


@celery.task(name="late", acks_late=True, shared=False)
def late(name):
    write(name)
    time.sleep(60 if len(lines(name)) == 1 else 0)
    return len(lines(name))


@celery.task(name="die", shared=False)
def die():
    os.kill(os.getpid(), signal.SIGKILL)


@celery.task(name="limited", rate_limit="1/s", shared=False)
def limited():
    return time.time()


@signals.task_postrun.connect
def die_after_the_commit(task, args, **_):
    if task.name == "sell" and not lines(args[0]):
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
    return worker.start(double, number).id
