"""Check, then act: two guests at once both find a room free. It needs no fault."""

import asyncio
import random
from dataclasses import dataclass

from coterie import App, Transaction, step
from coterie.actors import Actor, actor
from coterie.services import client, service
from coterie.testing import Simulation

app = App("crowded")
simulation = Simulation(app)
beds = app.map("beds", int)
bills = app.map("bills", int)
visits = app.map("visits", int)


@dataclass
class Count:
    rung: int = 0


@actor(app)
class Bell(Actor[Count]):
    async def ring(self) -> None:
        self.state.rung += 1


@app.transactional
async def bill(txn: Transaction, room: str) -> None:
    txn.put(bills, room, 1)


@app.workflow
async def stay(room: str) -> None:
    await step(bill, room)


@service(app)
class Hotel:
    async def guests(self, room: str) -> int:
        return len([each async for each in beds.scan(f"{room}/")])

    def move_in(self, room: str, guest: int) -> None:
        beds.sync.put(f"{room}/{guest}", guest)


hotel = client(app, Hotel)


@simulation.workload(clients=4)
async def guest(number: int) -> None:
    room = random.choice(("attic", "cellar"))
    await visits.put(str(number), 1)
    if not await hotel.guests(room):
        await asyncio.sleep(0.3)
        await client(app, Bell).for_key(room).ring()
        await stay(room)
        await hotel.move_in(room, number)


@simulation.always
async def nobody_shares_a_room() -> None:
    for room in ("attic", "cellar"):
        assert await hotel.guests(room) <= 1, f"the {room} is crowded"
