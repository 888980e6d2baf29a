"""A task, and the web processes that start it. Both write down how long they have waited."""

import select
import sys
import time
from pathlib import Path

from django.db import transaction

from coterie.django import app, db

_PAUSE_S = 0.05


def _note_wait(file: str, since: float) -> None:
    wait_s = time.time() - since
    with Path(file).open("a", encoding="utf-8") as opened:
        opened.write(f"{since} {wait_s}\n")


@app.task
def job(started_at: float) -> None:
    _note_wait("task", started_at)


@app.task
def unmeasured() -> None:
    pass


def send_load() -> None:
    """Start tasks until the input ends."""
    db.start(unmeasured)  # The first start also connects.
    print("ready", flush=True)
    while not select.select([sys.stdin], [], [], _PAUSE_S)[0]:
        started_at = time.time()
        with transaction.atomic():
            db.start(job, started_at)
        _note_wait("start", started_at)


def keep_a_transaction_open() -> None:
    """Commit a start only when the input ends."""
    with transaction.atomic():
        db.start(unmeasured)
        print("ready", flush=True)
        sys.stdin.read()
