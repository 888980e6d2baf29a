"""Expiry and batches, with nothing wrong."""

import random

from coterie import App, Transaction
from coterie.testing import Simulation

app = App("features")
simulation = Simulation(app)
seats = app.map("seats", int)


@app.transactional
async def move(txn: Transaction, key: str) -> None:
    await txn.scan(seats, limit=2)
    txn.put(seats, key, await txn.get(seats, key, 0) + 1, ttl_s=0.5)


@simulation.workload(clients=3, pause_s=0.2)
async def changes() -> None:
    one, other, third = random.sample("abcdefgh", 3)
    await seats.put_many({one: random.randrange(30), other: random.randrange(30)}, ttl_s=0.3)
    await move(third)


@simulation.workload(clients=2, pause_s=0.3)
async def looks() -> None:
    await seats.get_many(["a", "b"], atomic=True)
    async for _ in seats.scan():
        pass
