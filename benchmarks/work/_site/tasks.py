"""The tasks of each system. A system imports only the library that it uses."""

import asyncio
import os
import time
from collections.abc import Callable
from functools import partial

from . import job, slow_job

Senders = dict[str, Callable[[int], object]]
"""Functions that send a given number of tasks, by the kind of task."""


def _repeat(send: Callable[[float], object], count: int) -> None:
    for _ in range(count):
        send(time.time())


def _without_a_worker() -> Senders:
    return {"job": partial(_repeat, job), "slow": partial(_repeat, job)}


def _with_celery() -> Senders:
    from .celery import app

    return {"job": partial(_repeat, app.task(job).delay), "slow": partial(_repeat, app.task(slow_job).delay)}


def _with_coterie() -> Senders:
    from coterie.django import app, db

    task = app.task(job)
    slow_task = app.task(slow_job)
    return {
        "job": partial(_repeat, lambda sent: db.start(task, sent)),
        "slow": partial(_repeat, lambda sent: db.start(slow_task, sent)),
    }


def _with_queues() -> Senders:
    from coterie.django import app, db

    @app.task(queue=app.queue("bulk"))
    def nothing() -> None:
        pass

    @app.task
    async def never_ends() -> None:
        await asyncio.Event().wait()

    keyed = app.queue("keyed", per_key=8)
    unserved = app.queue("unserved")
    measured = app.task(job).options(queue=keyed, key="other")
    return {
        "job": partial(_repeat, lambda sent: db.start(measured, sent)),
        "bulk": lambda count: db.start_many(nothing, [()] * count),
        "later": lambda count: db.start_many(nothing.options(after_s=86_400), [()] * count),
        "unserved": lambda count: db.start_many(nothing.options(queue=unserved), [()] * count),
        "endless": lambda count: db.start_many(never_ends.options(queue=keyed, key="full"), [()] * count),
    }


_SYSTEMS = {
    "none": _without_a_worker,
    "celery": _with_celery,
    "delay": _with_celery,
    "start": _with_coterie,
    "queues": _with_queues,
}
SENDERS = _SYSTEMS[os.environ["SITE_SYSTEM"]]()
