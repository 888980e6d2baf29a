"""A Celery project with one empty task and no result backend. The variable BROKER names its broker."""

import os
import time
from importlib import import_module
from typing import Any

from coterie import App
from coterie.celery import CeleryWorker

celery: Any = import_module("celery").Celery("bench", broker=os.environ["BROKER"])
celery.conf.task_acks_late = True
app = App("bench")
worker = CeleryWorker(app, celery)
waits = os.open(os.environ["WAITS"], os.O_WRONLY | os.O_APPEND)


def job(sent: float) -> None:
    """Note how long ago the job was sent."""
    os.write(waits, b"%f\n" % (time.time() - sent))


task = celery.task(name="job")(job)
