"""Fraud detection: flag each customer who places three orders within a minute.

    python examples/fraud.py                         a short demonstration on three nodes in this process
    coterie run examples/fraud.py                    one node
    coterie topics examples/fraud.py                 the lag of the views
    coterie maps scan examples/fraud.py flagged
    coterie sim examples/fraud.py --universes 20     the same under crashes, pauses and partitions

Orders are partitioned by article, so those of one customer reach different nodes in any order. The window
goes by the time at which they were placed, so that does not matter.
"""

import asyncio
import random
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta

from coterie import App, Transaction
from coterie.events import Sliding, Topic, View
from coterie.testing import Simulation

app = App("fraud")
simulation = Simulation(app)


@dataclass(frozen=True)
class Order:
    customer: str
    sku: str
    cents: int
    placed: datetime


orders = Topic(app, "orders", Order, key=lambda order: order.sku, partitions=3)
alerts = Topic(app, "alerts", str, partitions=1)
spent = app.map("spent", int)
recent = app.map("recent", int)
flagged = app.map("flagged", bool)


async def flag(txn: Transaction, customer: str, orders_in_window: int) -> None:
    """Raise one alert for a customer. It commits together with the order that causes it."""
    if orders_in_window >= 3 and not await txn.get(flagged, customer):
        txn.put(flagged, customer, value=True)
        txn.add(alerts.event(f"{customer} placed {orders_in_window} orders within a minute"))


spending = View(
    app,
    orders,
    into=spent,
    key=lambda order: order.customer,
    fold=lambda total, order: total + order.cents,
    initial=0,
)
counting = View(
    app,
    orders,
    into=recent,
    key=lambda order: order.customer,
    fold=lambda count, _order: count + 1,
    initial=0,
    window=Sliding(60, late_s=30),
    at=lambda order: order.placed,
    then=flag,
)


# What follows is for `coterie sim` and for the demonstration.

ARTICLES = ("tea", "cup", "pot", "milk")


@simulation.workload(clients=2)
async def customer() -> None:
    """Place two or three orders of one euro at once, under a new name."""
    name, now = f"{random.getrandbits(48):x}", datetime.now(UTC)
    await orders.publish_many(
        Order(name, sku, 100, now) for sku in random.sample(ARTICLES, random.randint(2, 3))
    )
    await asyncio.sleep(2)


@simulation.eventually
async def the_right_customers_are_flagged() -> None:
    """Nobody is flagged for fewer than three orders, and everybody with three in the window is."""
    suspects = {item.key async for item in flagged.scan()}
    assert suspects <= {item.key async for item in spent.scan() if item.value == 300}
    assert suspects >= {item.key async for item in recent.scan() if item.value == 3}


async def demonstrate() -> None:
    """Ada and Eve each place three orders, but only Eve's fall within a minute."""
    from coterie.testing import Cluster

    now = datetime.now(UTC)
    async with Cluster(app, nodes=3):
        await orders.publish_many(
            Order(name, sku, 400, now - timedelta(seconds=ago_s))
            for name, times in {"ada": (80, 40, 0), "eve": (50, 0, 20)}.items()
            for sku, ago_s in zip(ARTICLES, times, strict=False)
        )
        async for alert in alerts.read(start="earliest"):
            print(f"alert: {alert.value}")
            break
        while (await spending.status()).lag or (await counting.status()).lag:  # noqa: ASYNC110
            await asyncio.sleep(0.1)
        async for item in spent.scan():
            print(f"{item.key} spent {item.value} cents{', flagged' if await flagged.get(item.key) else ''}")


if __name__ == "__main__":
    asyncio.run(demonstrate())
