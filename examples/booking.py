"""Trips: a flight, a hotel and a car, paid at a bank that sometimes charges and then does not answer.

    coterie run examples/booking.py
    coterie services call examples/booking.py Agency.book '{"trip": "rome", "days": 3}'
    coterie services call examples/booking.py Agency.follow '{"trip": "rome"}'
    coterie runs examples/booking.py                       the latest trips
    coterie sim examples/booking.py --universes 200        nobody pays without a trip, whatever happens

A trip is a workflow. If something is sold out, or the bank declines, all that was booked is given back.
"""

import asyncio
import random
from collections.abc import AsyncIterator
from contextlib import suppress

from coterie import App, CoterieError, Transaction, gather, step, step_key
from coterie.errors import Conflict, Outcome, Unavailable
from coterie.services import client, service
from coterie.testing import Simulation

app = App("booking")
simulation = Simulation(app)

PARTS = ("flight", "hotel", "car")
PRICE = 100
"""What a day costs, in cents."""

taken = app.map("taken", int)
trips = app.map("trips", int)
charges = app.map("charges", int)
news = app.query("news", str)


@app.error(status=409)
class SoldOut(CoterieError):
    """There is none left."""

    default_outcome = Outcome.NOT_APPLIED


@app.error(status=402)
class Declined(CoterieError):
    """The bank says no."""

    default_outcome = Outcome.NOT_APPLIED


@service(app)
class Bank:
    """Stands for the API of a bank, which remembers the key of each charge."""

    async def charge(self, key: str, cents: int) -> None:
        """Charge once for each key. One time in five there is no answer."""
        if cents > 5 * PRICE:
            raise Declined(f"{cents} cents are too much")
        with suppress(Conflict):  # It was charged before, or is void.
            await charges.put(key, cents, expect=0)
        if random.random() < 0.2:
            raise Unavailable("the bank has charged, and does not answer")

    async def void(self, key: str) -> None:
        """Take back the charge with this key, also if it comes later."""
        await charges.put(key, 0)


bank = client(app, Bank)


@app.transactional
async def reserve(txn: Transaction, part: str) -> None:
    """Take one of fifty."""
    count = await txn.get(taken, part, 0)
    if count >= 50:
        raise SoldOut(f"no {part} is left")
    txn.put(taken, part, count + 1)


@app.transactional
async def release(txn: Transaction, part: str) -> None:
    """Undo `reserve`. It runs only if that has happened, and once."""
    txn.put(taken, part, await txn.get(taken, part, 0) - 1)


async def pay(cents: int) -> None:
    """Pay once, however often this runs: the key stays the same."""
    await bank.charge(step_key(), cents)


async def refund(cents: int) -> None:
    """Undo `pay`, whether or not the bank has charged."""
    await bank.void(step_key())


async def confirm(trip: str, cents: int) -> None:
    """Write the trip into the books."""
    await trips.put(trip, cents)


@app.workflow
async def travel(trip: str, days: int) -> int:
    """Book all parts of a trip and pay for it, or do nothing; return the price."""
    news.set(f"booking {', '.join(PARTS)}")
    await gather(step(reserve, part, undo=release) for part in PARTS)
    news.set("paying")
    await step(pay, days * PRICE, undo=refund)
    await step(confirm, trip, days * PRICE)
    news.set("booked")
    return days * PRICE


@service(app)
class Agency:
    """Sells trips."""

    async def book(self, trip: str, days: int) -> int:
        """Book a trip and return its price. The same trip again is the same booking."""
        return await travel.options(id=trip).run(trip, days)

    async def follow(self, trip: str) -> AsyncIterator[str]:
        """Stream what happens to a trip, until it is booked or given back."""
        async for each in travel.handle(trip).follow(news):
            yield each


agency = client(app, Agency)


# What follows is for `coterie sim` alone.


@simulation.workload(clients=3, pause_s=1.0)
async def traveller(number: int) -> None:
    """Book a trip, and ask again until there is an answer."""
    trip, days = f"{number}-{random.getrandbits(32):x}", random.randint(1, 7)
    while True:
        try:
            assert await agency.book(trip, days) == days * PRICE
        except SoldOut, Declined:
            assert await trips.get(trip) is None, "a trip that was refused is in the books"
            return
        except CoterieError:
            await asyncio.sleep(random.random())
        else:
            assert await trips.get(trip) == days * PRICE, "a trip that was paid is not in the books"
            return


@simulation.eventually(within_s=120)
async def nobody_pays_without_a_trip() -> bool:
    """What is taken and what is charged belong to the trips in the books."""
    booked = [item.value async for item in trips.scan()]
    charged = [item.value async for item in charges.scan() if item.value]
    parts = [await taken.get(part, 0) for part in PARTS]
    return sorted(booked) == sorted(charged) and parts == [len(booked)] * len(PARTS)
