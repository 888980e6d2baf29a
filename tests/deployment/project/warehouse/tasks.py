"""A lock, a leader, a rate limit, an actor, a subscriber and a service. They record what they do."""

import asyncio
import itertools
import os
import threading
import time
from contextlib import suppress

from store.tasks import NATIVE, ORACLE, record, recorded

from coterie import CoterieError, Lease, current_run
from coterie.actors import Actor, actor
from coterie.django import app, db
from coterie.events import Topic
from coterie.services import RateLimit, client, idempotency_key, idempotent, service

from .models import Delivery, Receipt

counts = app.map("counts", int)
carrier_limit = RateLimit(app, "carrier", rate=2, burst=1)
customs_quota = RateLimit(app, "customs", rate=1, per=86400)
parcels = Topic(app, "parcels", str)


def note(file, text):
    with (ORACLE / file).open("a") as opened:
        opened.write(f"{text}\n")


def stay_while_asked():
    while (ORACLE / "stay").exists():
        time.sleep(0.1)


@app.task
def newsletter(job: str) -> None:
    with app.sync.lock("newsletter"), recorded(job):
        stay_while_asked()


@app.task
def buy_label(job: str) -> None:
    carrier_limit.sync.acquire()
    note("carrier", time.time())
    if current_run().attempt == 1:
        raise ConnectionError("the carrier is busy")
    record(job, "ended")


@app.task
async def declare(job: str) -> None:
    """Need two permits of a quota that has one for each day."""
    record(job, "began")
    await customs_quota.acquire()
    await customs_quota.acquire()


NATIVE.update(newsletter=newsletter, buy_label=buy_label, declare=declare)


@app.leader("reporter")
async def report(lease: Lease) -> None:
    note("leaders", f"began {lease.token}")
    try:
        await asyncio.Event().wait()
    finally:
        note("leaders", f"ended {lease.token}")


@actor(app)
class Shelf(Actor[int]):
    async def add(self) -> int:
        self.state += 1
        return self.state


@parcels.subscribe(group="deliveries")
@db.transaction
def deliver(parcel: str) -> None:
    Delivery.objects.create(parcel=parcel)


@db.transaction
def print_receipt(number: str) -> None:
    Receipt.objects.create(number=number)


@service(app)
class Till:
    @idempotent
    async def pay(self, number: str) -> None:
        await print_receipt(number)


def count_under_the_lock(name):
    with suppress(CoterieError), app.sync.lock("count") as lease:
        note("lock", f"entered {name}")
        try:
            count = counts.sync.get("fenced", 0)
            stay_while_asked()
            time.sleep(0.3)
            counts.sync.put("fenced", count + 1, fence=lease)
            note("fenced", count + 1)
        finally:
            note("lock", f"left {name}")


def add_to_a_shelf(name):
    shelf = name[-1]
    with app.sync, idempotency_key(name):
        count = app.sync(client(app, Shelf).for_key(shelf).add)()
    note("shelves", f"{shelf} {count}")


def send_a_parcel(name):
    parcels.sync.publish(name, id=name)
    note("parcels", name)


def repeat(action):
    """Call `action` with new names until the test ends. After an error, call it with the same name again."""
    for number in itertools.count():
        if (ORACLE / "stop").exists():
            return
        while True:
            time.sleep(0.5)
            with suppress(CoterieError):
                action(f"{os.environ['CONTAINER']}-{number}")
                break


def run_script():
    actions = (count_under_the_lock, add_to_a_shelf, send_a_parcel)
    threads = [threading.Thread(target=repeat, args=[action]) for action in actions]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
