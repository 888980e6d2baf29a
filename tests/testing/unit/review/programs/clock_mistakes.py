"""Clocks and random numbers in the body of a workflow, and where they do no harm."""

import logging
import random
import time
from datetime import UTC, datetime
from random import Random
from uuid import NAMESPACE_URL, uuid5
from uuid import uuid4 as new_id

from coterie import App, now, sleep, step
from coterie.services import client, service

app = App("clocks")
log = logging.getLogger("clocks")


async def charge(key: str) -> float:
    return time.time() + random.random()


def is_night() -> bool:
    return datetime.now(UTC).hour < 6  # found: unrepeatable-workflow


def stamp() -> float:
    return time.time()


@app.workflow
async def careless() -> None:
    await step(charge, new_id().hex)  # found: unrepeatable-workflow
    await sleep(random.random())  # found: unrepeatable-workflow
    began = time.time()  # found: unrepeatable-workflow
    log.info("began at %s", began)
    if is_night() or began > 0:
        await sleep(random.choice((1, 2)))  # found: unrepeatable-workflow


@app.workflow
async def careful(order: str) -> None:
    began = time.monotonic()
    key = await step(lambda: new_id().hex, name="key")
    await step(charge, key + uuid5(NAMESPACE_URL, order).hex + now().isoformat())
    await sleep(Random(order).random())
    took = round(time.monotonic() - began)
    log.info("took %s s, until %s and %s", took, stamp(), datetime.now(UTC).isoformat())


@app.task
def job() -> str:
    return new_id().hex


@service(app)
class Prices:
    async def of(self, sku: str) -> int:
        return len(sku)


prices = client(app, Prices)


@app.workflow
async def direct(skus: list[str]) -> None:
    for sku in skus:
        await prices.of(sku)  # found: unrepeatable-workflow
        await step(prices.of, sku)
        await step(lambda: prices.of("tea"), name=sku)
