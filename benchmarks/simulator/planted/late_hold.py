"""A write that arrives after its own clean-up: a room stays held for a booking that was given up.

After a timeout the service deletes the hold, in case it was stored. But it may be stored later still.
MENDED=1 leaves a tombstone, on which the late write fails.
"""

import asyncio
import os
import uuid

from coterie import App, CoterieError, Transaction
from coterie.services import client, service
from coterie.testing import Simulation

MENDED = os.environ.get("MENDED") == "1"

app = App("hotel")
simulation = Simulation(app)
holds = app.map("holds", str)
given_up = app.map("given-up", bool)


@app.transactional
async def give_up(txn: Transaction, booking: str) -> None:
    txn.put(given_up, booking, True)
    if MENDED:
        txn.put(holds, booking, "void")
    else:
        txn.delete(holds, booking)


@service(app)
class Hotel:
    async def book(self, booking: str) -> bool:
        try:
            async with asyncio.timeout(1):
                await holds.put(booking, "held", expect=0)
        except (TimeoutError, CoterieError):
            await give_up(booking)
            return False
        return True


hotel = client(app, Hotel)


@simulation.workload(clients=2)
async def guest() -> None:
    await hotel.book(uuid.uuid4().hex[:12])


@simulation.always
async def what_was_given_up_holds_no_room() -> None:
    async for booking in given_up.scan():
        assert await holds.get(booking.key) != "held", f"{booking.key} was given up, and holds a room"
