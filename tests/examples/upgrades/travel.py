"""Trips that a workflow books. Its new version stands beside the old one, which has runs under way."""

import random

from coterie import App, CoterieError, Transaction, receive, sleep, step
from coterie.testing import Simulation

app = App("travel")
simulation = Simulation(app)
booked = app.map("booked", int)
confirmed = app.signal("confirmed", bool)


@app.transactional
async def book(txn: Transaction, what: str) -> None:
    txn.put(booked, what, await txn.get(booked, what, 0) + 1)


@app.transactional
async def unbook(txn: Transaction, what: str) -> None:
    txn.put(booked, what, await txn.get(booked, what, 0) - 1)


@app.workflow
async def travel(nap_s: float) -> None:
    await step(book, "flight", undo=unbook)
    await sleep(nap_s)
    await step(book, "hotel", undo=unbook)


@app.workflow(name="travel", version=2)
async def travel_further(nap_s: float) -> None:
    await step(book, "flight", undo=unbook)
    await sleep(nap_s)
    await step(book, "car", undo=unbook)
    await step(book, "hotel", undo=unbook)


@app.workflow
async def ask() -> bool:
    return await receive(confirmed)


@simulation.workload(clients=2, pause_s=2.0)
async def traveller() -> None:
    try:
        await travel_further.start(random.choice((0.1, 5.0, 15.0)))
        if random.random() < 0.1:
            await ask.start()
    except CoterieError:
        pass


@simulation.eventually(within_s=60.0)
async def trips_are_whole() -> bool:
    return await booked.get("flight", 0) == await booked.get("hotel", 0)
