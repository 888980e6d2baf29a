"""Expiry, batches, indexes, counters and caches, with nothing wrong."""

from __future__ import annotations

import random
from contextlib import suppress

from coterie import App, Transaction
from coterie.errors import AlreadyExists

app = App("features")
seats = app.map("seats", int)
by_seat = seats.index("seat", lambda seat: seat, unique=True)
cache = seats.cache(max_staleness_s=1)
moves = app.counter("moves")


@app.transactional
async def move(txn: Transaction, key: str) -> None:
    await txn.scan(seats, limit=2)
    txn.put(seats, key, await txn.get(seats, key, 0) + 1, ttl_s=0.5)
    txn.add(moves, "all")


@app.workload(clients=3, pause_s=0.2)
async def changes() -> None:
    one, other, third = random.sample("abcdefgh", 3)
    with suppress(AlreadyExists):
        await seats.put_many({one: random.randrange(30), other: random.randrange(30)}, ttl_s=0.3)
        await move(third)
    await moves.add("all")


@app.workload(clients=2, pause_s=0.3)
async def looks() -> None:
    await cache.get("a")
    await seats.get_many(["a", "b"], atomic=True)
    await moves.get("all")
    for items in (seats.scan(), by_seat.range()):
        async for _ in items:
            pass
