"""Remote calls in a loop, and loops that are as they should be."""

import asyncio

from coterie import App, Transaction, step
from coterie.services import client, service

app = App("loops")
stock = app.map("stock", int)
ARTICLES = {"tea": 1, "cup": 2}


@service(app)
class Prices:
    async def of(self, sku: str) -> int:
        return await stock.get(sku, 0)

    async def after(self, total: int, sku: str) -> int:
        return total + len(sku)


prices = client(app, Prices)


async def price_of(sku: str) -> int:
    return await prices.of(sku)


@service(app)
class Cart:
    async def total(self, skus: list[str]) -> int:
        total = 0
        for sku in skus:
            total += await prices.of(sku)  # found: call-in-loop
        return total

    async def through_a_helper(self, skus: list[str]) -> int:
        return sum([await price_of(sku) for sku in sorted(skus)])  # found: call-in-loop

    async def at_once(self, skus: list[str]) -> int:
        return sum(await asyncio.gather(*(price_of(sku) for sku in skus)))

    async def of_a_few(self) -> int:
        return sum([await prices.of(sku) for sku in sorted(ARTICLES.keys())])

    async def first_free(self, skus: list[str]) -> str:
        for sku in skus:
            if not await prices.of(sku):
                return sku
        return ""

    async def in_order(self, skus: list[str]) -> int:
        total = 0
        for sku in skus:
            total = await prices.after(total, sku)
        for sku in skus:
            await prices.of(sku)
            await asyncio.sleep(1)
        for number in range(await prices.of("tea")):
            total += number
        return total + await count(skus)


@app.transactional
async def count(txn: Transaction, skus: list[str]) -> int:
    return sum([await txn.get(stock, sku, 0) for sku in skus])


@app.task
def inventory(skus: list[str]) -> dict[str, int]:
    return {sku: stock.sync.get(sku, 0) for sku in skus}  # found: call-in-loop


@app.workflow
async def each_in_a_step(skus: list[str]) -> None:
    for sku in skus:
        await step(price_of, sku)
        await step(prices.of, sku)
