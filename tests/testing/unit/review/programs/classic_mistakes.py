"""The plain form of each classic mistake, beside code that only looks like it."""

import asyncio
import time
from contextlib import suppress
from datetime import UTC, datetime
from urllib.request import urlopen

from coterie import App
from coterie.actors import Actor, actor
from coterie.errors import Conflict, Unavailable
from coterie.services import client, fallback, idempotent, service

app = App("classic")
stock = app.map("stock", int)
seats = app.map("seats", int)
notes = app.map("notes", tuple[float, str])
log = app.map("log", str)


@service(app)
class Tax:
    @idempotent(by_nature=True)
    async def rate(self) -> int:
        return 7


tax = client(app, Tax)


@fallback(tax.rate)
async def rate() -> int:
    return 7


@service(app)
class Prices:
    async def quote(self) -> int:
        return await tax.rate()  # found: call-chain

    async def estimate(self) -> int:
        return await rate()


@service(app)
class Carts:
    async def total(self) -> int:
        return await client(app, Prices).quote() + await client(app, Prices).estimate()


@actor(app)
class Counter(Actor[None]):
    async def add(self) -> None:
        await stock.put("count", await stock.get("count", 0) + 1)


counters = client(app, Counter)


@service(app)
class Shop:
    async def page(self, user: str) -> int:
        await counters.for_key("all").add()  # found: shared-bottleneck
        await counters.for_key(user).add()
        return await client(app, Carts).total()

    async def search(self, user: str) -> None:
        await counters.for_key("all").add()
        await counters.for_key(user).add()

    async def take(self, sku: str) -> None:
        left = await stock.get(sku, 0)
        await stock.put(sku, left - 1)  # found: read-then-write

    async def take_safely(self, sku: str, other: str) -> None:
        with suppress(Conflict):
            await stock.put(sku, await stock.get(sku, 0) - 1, expect=0)
        await stock.put(other, await stock.get(sku, 0))

    async def look(self, sku: str) -> int:
        async with app.lock(sku):  # found: needless-lock
            return await stock.get(sku, 0)

    async def book(self, row: str) -> None:
        async with app.lock(row):
            await seats.put(row, await seats.get(row, 0) + 1)

    async def clear(self, row: str) -> None:
        async with app.lock(row):
            await seats.put(row, 0)

    async def edit(self, name: str, text: str, seen: float) -> None:
        now = time.time()
        if now > seen:
            await notes.put(name, (now, text))  # found: wall-clock-order
        await notes.put(text, (now, text))
        await log.put(f"{name}/{datetime.now(UTC).isoformat()}", text)  # found: wall-clock-order
        await log.put(f"{datetime.now(UTC):%Y-%m}", text)

    async def stubborn(self) -> int:
        while True:  # found: retry-storm
            try:
                return await tax.rate()
            except Unavailable:
                continue

    async def patient(self) -> int:
        while True:
            try:
                return await tax.rate()
            except Unavailable:
                await asyncio.sleep(1)


@app.task
def notify() -> None:
    urlopen("https://example.org/")  # found: no-timeout
    urlopen("https://example.org/", timeout=5)
