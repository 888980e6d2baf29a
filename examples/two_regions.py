"""One shop in two regions. Each keeps its own tenants' orders, and both follow one topic of prices.

    python examples/two_regions.py        needs coterie[nats] and nats-server

Each region is a cluster with its own engine. Only the prices, which belong to no tenant, cross the border.
"""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack
from dataclasses import dataclass
from tempfile import TemporaryDirectory

import nats

from coterie import App, Transaction
from coterie.access import as_tenant
from coterie.errors import WrongRegion
from coterie.node import Node, NodeConfig
from coterie.testing import lab

REGIONS = {"eu": "https://eu.shop.example", "us": "https://us.shop.example"}


@dataclass(frozen=True)
class Price:
    sku: str
    cents: int


class Shop:
    """The program, which is the same in both regions. `broker` is the NATS server that they share."""

    def __init__(self, broker: str) -> None:
        self.app = App("shop")
        self.app.tenants(home=lambda tenant: tenant.partition("-")[0])
        self.changes = self.app.topic("changes", Price, at=f"{broker}/shop.prices")
        self.prices = self.app.map("prices", int)
        self.orders = self.app.map("orders", int, per_tenant=True)

        @self.changes.subscribe(group="catalog")
        async def note_price(price: Price, txn: Transaction) -> None:
            txn.put(self.prices, price.sku, price.cents)

    async def buy(self, tenant: str, sku: str) -> str:
        """Order an article as soon as its price has arrived, and return what happened."""
        while (cents := await self.prices.get(sku)) is None:  # noqa: ASYNC110
            await asyncio.sleep(0.05)
        try:
            with as_tenant(tenant):  # The gateway takes the tenant from a token, and answers with a 421.
                await self.orders.put(sku, cents)
        except WrongRegion as error:
            return f"{tenant} is sent to {error.url}"
        return f"{tenant} buys {sku} for {cents} cents"


async def demonstrate() -> None:
    """Europe announces a price. Then two tenants try to buy in both regions."""
    async with AsyncExitStack() as stack:
        broker = (await stack.enter_async_context(lab.start("nats"))).url.partition("?")[0]
        async with await nats.connect(broker) as client:
            await client.jetstream().add_stream(name="prices", subjects=["shop.prices"])

        shop, configs = Shop(broker), {}
        for region in REGIONS:
            data = stack.enter_context(TemporaryDirectory(prefix=f"coterie-{region}-"))
            configs[region] = NodeConfig(region=region, regions=REGIONS, data=data, http="off")
            node = Node(shop.app, configs[region])
            await asyncio.create_task(node.start())  # In a task, so that this code stays outside of the node.
            stack.push_async_callback(node.close)

        async with shop.app.connect(config=configs["eu"]):
            await shop.changes.publish(Price("tea", 450))
        for region, config in configs.items():
            async with shop.app.connect(config=config):
                for tenant in ("eu-acme", "us-globex"):
                    print(f"{region}: {await shop.buy(tenant, 'tea')}")


if __name__ == "__main__":
    asyncio.run(demonstrate())
