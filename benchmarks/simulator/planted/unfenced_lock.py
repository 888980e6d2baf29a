"""The holder of a lock is held up: it writes after its lease has ended, and a number is given out twice.

MENDED=1 writes with the lease as a fence.
"""

import os
import uuid
from collections import Counter

from coterie import App
from coterie.services import client, service
from coterie.testing import Simulation

MENDED = os.environ.get("MENDED") == "1"

app = App("tickets")
simulation = Simulation(app)
counters = app.map("counters", int)
tickets = app.map("tickets", int)


@service(app)
class Desk:
    async def issue(self, ticket: str) -> None:
        async with app.lock("numbers") as lease:
            number = await counters.get("last", 0) + 1
            await counters.put("last", number, fence=lease if MENDED else None)
        await tickets.put(ticket, number)


desk = client(app, Desk)


@simulation.workload(clients=3)
async def visitor() -> None:
    await desk.issue(uuid.uuid4().hex[:12])


@simulation.always
async def numbers_are_unique() -> None:
    for number, count in Counter([ticket.value async for ticket in tickets.scan()]).items():
        assert count == 1, f"{count} tickets have the number {number}"
