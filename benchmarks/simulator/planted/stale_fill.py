"""A race of a cache: a reader stores the old price after the writer has invalidated it.

MENDED=1 reads the price and fills the cache in one transaction.
"""

import os
import random

from coterie import App, Transaction
from coterie.services import client, service
from coterie.testing import Simulation

MENDED = os.environ.get("MENDED") == "1"
ARTICLES = ("tea", "cup", "pot")

app = App("catalogue")
simulation = Simulation(app)
prices = app.map("prices", int)
cache = app.map("cache", int)


@app.transactional
async def reprice(txn: Transaction, sku: str, cents: int) -> None:
    txn.put(prices, sku, cents)
    txn.delete(cache, sku)


@app.transactional
async def fill(txn: Transaction, sku: str) -> int:
    cents = await txn.get(prices, sku, 100)
    txn.put(cache, sku, cents)
    return cents


@app.transactional
async def is_fresh(txn: Transaction, sku: str) -> bool:
    cents = await txn.get(prices, sku, 100)
    return await txn.get(cache, sku, cents) == cents


@service(app)
class Catalogue:
    async def price(self, sku: str) -> int:
        if (cents := await cache.get(sku)) is not None:
            return cents
        if MENDED:
            return await fill(sku)
        cents = await prices.get(sku, 100)
        await cache.put(sku, cents)
        return cents


catalogue = client(app, Catalogue)


@simulation.workload(clients=2)
async def shopper() -> None:
    await catalogue.price(random.choice(ARTICLES))


@simulation.workload
async def merchant() -> None:
    await reprice(random.choice(ARTICLES), random.randint(100, 999))


@simulation.always
async def the_cache_is_fresh() -> None:
    for sku in ARTICLES:
        assert await is_fresh(sku), f"the cache has an old price of {sku}"
