"""The shop with customers of its own, and a problem now and then: something to watch in the console.

    coterie up examples/busy_shop.py --zones a,b,c

About once a minute a receipt becomes a dead letter, and the delivery of an order is parked. Replay the
one and retry the other: a second try almost always works. For more customers:

    coterie maps put examples/busy_shop.py traffic orders_per_s 20
"""

import asyncio
import random
from contextlib import suppress

from shop import Order, app, paid, shop

from coterie import CoterieError, Lease, Retry, sleep, step
from coterie.services import client, quorum, service

PRICES = {"tea": 450, "coffee": 890, "cocoa": 520, "sugar": 120, "milk": 140}


traffic = app.map("traffic", int)


@service(app)
class Prices:
    """Each node has a price list. Customers ask three, so that calls cross the links between nodes."""

    async def of(self, sku: str) -> int:
        """Return the price of an article, in cents."""
        await asyncio.sleep(random.expovariate(200))
        return PRICES[sku]


prices = client(app, Prices)
agreed_prices = quorum(prices, 2, of=3)


async def price_of(sku: str) -> int:
    """Return the price that two nodes agree on or, if there is only one node, its own."""
    try:
        return await agreed_prices.of(sku)
    except CoterieError:
        return await prices.of(sku)


async def visit() -> None:
    """Look up a price and buy. One card in thirty is declined."""
    await asyncio.sleep(random.random())
    sku, quantity = random.choice(list(PRICES)), random.randint(1, 3)
    with suppress(CoterieError):  # The customer leaves.
        amount = quantity * await price_of(sku) if random.randrange(30) else 0
        await shop.buy(Order(f"web-{random.getrandbits(40):010x}", sku, quantity, amount))


@app.leader("customers")
async def customers(_lease: Lease) -> None:
    """Send customers in. If this node dies, another one takes over."""
    await refill()
    orders_per_s = 0
    async with asyncio.TaskGroup() as visits:
        while True:
            with suppress(CoterieError):  # Keep the last rate while the engine is away.
                orders_per_s = min(await traffic.get("orders_per_s", 4), 100)
            for _ in range(orders_per_s):
                visits.create_task(visit())
            await asyncio.sleep(1)


@app.every(20)
async def refill() -> None:
    """Order more of what runs low."""
    async with app.lock("warehouse"):
        for sku in PRICES:
            if await shop.available(sku) < 200:
                await shop.restock(sku, 400)


@paid.subscribe(group="receipts", start="latest", retry=Retry(attempts=1))
async def mail_receipt(order: Order) -> None:
    """Stands for a mail server."""
    if random.random() < 1 / 200:
        raise ValueError(f"the mail server rejected the receipt for {order.id}")


async def pack(order: Order) -> None:
    """Put the articles into a box."""
    await asyncio.sleep(0.3 * order.quantity)


async def book_courier(order: Order) -> str:
    """Return a tracking number."""
    if random.random() < 1 / 60:
        raise ConnectionError("the courier's API does not answer")
    return f"track-{order.id}"


@app.workflow
async def delivery(order: Order) -> str:
    """Bring an order to the door. A packed box is not unpacked, so a later failure parks the run."""
    await step(pack, order, pivot=True)
    tracking = await step(book_courier, order, retry=Retry(attempts=1))
    await sleep(10)
    return tracking


@paid.subscribe(group="couriers", start="latest")
async def send_courier(order: Order) -> None:
    """Large orders go by courier."""
    if order.quantity > 2:
        await delivery.options(id=order.id).start(order)
