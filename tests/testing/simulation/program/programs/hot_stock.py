"""Many buyers want two articles at once: by transactions, steps and idempotent calls, beside a slow audit."""

import asyncio
import random
from contextlib import suppress
from functools import partial
from uuid import uuid4

from coterie import App, CoterieError, Transaction, step
from coterie.errors import Outcome
from coterie.services import client, idempotent, service
from coterie.testing import Simulation

app = App("hot")
simulation = Simulation(app)
sold = app.map("sold", int)
sales = app.map("sales", str)


@app.error(status=409)
class Refused(CoterieError):
    default_outcome = Outcome.NOT_APPLIED


@app.transactional
async def sell(txn: Transaction, article: str, sale: str, *, refuse: bool = False) -> None:
    number = await txn.get(sold, article, 0) + 1
    txn.put(sold, article, number)
    txn.put(sales, sale, f"{article} {number}")
    if refuse:
        raise Refused("not this one")


@app.transactional
async def audit(txn: Transaction) -> None:
    total = await txn.get(sold, "tea", 0) + await txn.get(sold, "cup", 0)
    await asyncio.sleep(0.2)
    txn.put(sold, "audited", total)


@app.workflow
async def order(article: str, sale: str) -> None:
    await step(sell, article, sale)


@service(app)
class Till:
    @idempotent
    async def buy(self, article: str, sale: str) -> None:
        await sell(article, sale)


till = client(app, Till)


async def buy() -> None:
    way = random.choice([sell, order, till.buy, partial(sell, refuse=True)])
    with suppress(CoterieError):
        await way(random.choice(["tea", "cup"]), uuid4().hex)


@simulation.workload(clients=3, pause_s=0.5)
async def buyers() -> None:
    await asyncio.gather(*(buy() for _ in range(8)))


@simulation.workload(pause_s=1.0)
async def auditor() -> None:
    await audit()


@simulation.eventually
async def each_number_was_sold_once() -> bool:
    counts = await sold.get_many(["tea", "cup"])
    due = [f"{article} {number + 1}" for article, count in counts.items() for number in range(count)]
    return sorted([item.value async for item in sales.scan()]) == sorted(due)
