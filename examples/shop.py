"""A shop: services, strong maps, a workflow, a topic, and stock that is never sold twice.

    coterie run examples/shop.py                            one node, http://127.0.0.1:8400
    coterie up examples/shop.py --nodes 3                   three nodes on this machine
    coterie services call examples/shop.py Shop.restock '{"sku": "tea", "quantity": 10}'
    coterie maps scan examples/shop.py stock
    coterie runs examples/shop.py                           the latest orders
    coterie topics examples/shop.py                         orders that wait to be shipped
    coterie sim examples/shop.py --universes 200            its promises, held to in 200 universes of faults

Every order has an id that its buyer chose, and `checkout` runs once for each. So `Shop.buy` can be repeated
with the same order, at any node, for as long as the buyer has no answer: it sells once, charges once, and
gives the same receipt, also if the payment provider charges and then does not answer.
Its last step publishes the order, and the consumer group `shipping` sends one parcel for it.
"""

import asyncio
import random
from collections.abc import AsyncIterator
from contextlib import suppress
from dataclasses import dataclass

from coterie import App, CoterieError, Transaction, step, step_key
from coterie.errors import Conflict, Outcome, Unavailable
from coterie.events import Topic
from coterie.services import client, service
from coterie.testing import Simulation

app = App("shop")
simulation = Simulation(app)


@dataclass(frozen=True)
class Order:
    """What a buyer wants. `amount` is in cents."""

    id: str
    sku: str
    quantity: int
    amount: int


@dataclass(frozen=True)
class Books:
    """Totals over all articles and orders; `balanced` says that they agree."""

    delivered: int
    left: int
    sold: int
    orders: int
    charged_orders: int
    charged: int
    owed: int
    shipped_orders: int
    parcels: int

    @property
    def balanced(self) -> bool:
        return (
            self.delivered == self.left + self.sold
            and self.owed == self.charged
            and self.orders == self.charged_orders == self.shipped_orders == self.parcels
        )


# Both are raised only when nothing was sold, and say so: a caller need not wonder what happened.
@app.error(status=409)
class SoldOut(CoterieError):
    """There is not enough of the article."""

    default_outcome = Outcome.NOT_APPLIED


@app.error(status=402)
class Declined(CoterieError):
    """The payment was refused."""

    default_outcome = Outcome.NOT_APPLIED


stock = app.map("stock", int)
delivered = app.map("delivered", int)
sales = app.map("sales", Order)
charges = app.map("charges", int)
parcels = app.map("parcels", int)
paid = Topic(app, "paid", Order, key=lambda order: order.id, partitions=3)


@service(app)
class Payments:
    """Stands for the API of a payment provider, which remembers the key of each charge."""

    async def charge(self, key: str, amount: int) -> None:
        """Charge an amount, once for each key. One time in fifty the answer gets lost."""
        if amount <= 0:
            raise Declined(f"an amount of {amount} cents cannot be charged")
        with suppress(Conflict):  # It was charged before, or is void.
            await charges.put(key, amount, expect=0)
        if random.random() < 0.02:
            raise Unavailable("the provider has charged, and does not answer")

    async def void(self, key: str) -> None:
        """Take back the charge with this key, also if it comes later."""
        await charges.put(key, 0)


payments = client(app, Payments)


@app.transactional
async def reserve(txn: Transaction, order: Order) -> None:
    """Take the articles off the stock and write the sale, together or not at all."""
    left = await txn.get(stock, order.sku, 0)
    if left < order.quantity:
        raise SoldOut(f"{order.quantity} of {order.sku!r} were ordered, {left} are left")
    txn.put(stock, order.sku, left - order.quantity)
    txn.put(sales, order.id, order)


@app.transactional
async def release(txn: Transaction, order: Order) -> None:
    """Undo `reserve`."""
    txn.put(stock, order.sku, await txn.get(stock, order.sku, 0) + order.quantity)
    txn.delete(sales, order.id)


async def charge(order: Order) -> str:
    """Take the money and return the receipt."""
    await payments.charge(step_key(), order.amount)
    return f"receipt-{order.id}"


async def refund(order: Order) -> None:
    """Undo `charge`, whether or not the provider has charged: the key is the same."""
    await payments.void(step_key())


@app.transactional
async def announce(txn: Transaction, order: Order) -> None:
    """Publish the paid order. The event commits together with the record of this step."""
    txn.add(paid.event(order))


@app.workflow
async def checkout(order: Order) -> str:
    """Sell an order and return its receipt. If that fails, undo what was done."""
    await step(reserve, order, undo=release)
    # Interruptible, so that a cancellation need not wait for a bank that does not answer.
    receipt = await step(charge, order, undo=refund, interruptible=True)
    await step(announce, order, pivot=True)  # A parcel cannot be called back.
    return receipt


@paid.subscribe(group="shipping")
async def ship(order: Order, txn: Transaction) -> None:
    """Send a parcel. It needs no check for duplicates: the write commits together with the offset."""
    txn.put(parcels, order.id, await txn.get(parcels, order.id, 0) + 1)


@app.transactional
async def deliver(txn: Transaction, sku: str, quantity: int) -> int:
    """Add to the stock, and return how much there is now."""
    left = await txn.get(stock, sku, 0) + quantity
    txn.put(stock, sku, left)
    txn.put(delivered, sku, await txn.get(delivered, sku, 0) + quantity)
    return left


@service(app)
class Shop:
    """Sells what is in stock."""

    async def buy(self, order: Order) -> str:
        """Sell the order and return its receipt; raise `SoldOut` or `Declined`."""
        return await checkout.options(id=order.id).run(order)

    async def restock(self, sku: str, quantity: int) -> int:
        """Add `quantity` of the article and return how much there is now."""
        return await deliver(sku, quantity)

    async def available(self, sku: str) -> int:
        """Return how much of the article is left."""
        return await stock.get(sku, 0)

    async def follow(self, sku: str) -> AsyncIterator[int]:
        """Stream how much of the article is left, now and at each change."""
        async for change in stock.watch(sku):
            if change.key == sku:
                yield change.value or 0

    async def books(self) -> Books:
        """Add everything up. Exact while nobody buys; a scan is not one snapshot."""
        sold = [item.value async for item in sales.scan()]
        charged = [item.value async for item in charges.scan() if item.value]
        shipped = [item.value async for item in parcels.scan()]
        return Books(
            delivered=sum([item.value async for item in delivered.scan()]),
            left=sum([item.value async for item in stock.scan()]),
            sold=sum(order.quantity for order in sold),
            orders=len(sold),
            charged_orders=len(charged),
            charged=sum(charged),
            owed=sum(order.amount for order in sold),
            shipped_orders=len(shipped),
            parcels=sum(shipped),
        )


# What follows is for `coterie sim` alone: who uses the shop, and what must hold while faults happen.

shop = client(app, Shop)

ARTICLES = ("tea", "cup")


@simulation.workload
async def supplier() -> None:
    """Deliver something."""
    await shop.restock(random.choice(ARTICLES), random.randint(1, 5))


@simulation.workload(clients=3)
async def buyer(number: int) -> None:
    """Order something, and repeat the order until there is an answer."""
    order = Order(
        id=f"{number}-{random.getrandbits(48):x}",
        sku=random.choice(ARTICLES),
        quantity=random.randint(1, 3),
        amount=random.choice((0, 100, 250)),
    )
    while True:
        try:
            receipt = await shop.buy(order)
        except SoldOut, Declined:
            assert await sales.get(order.id) is None, "an order that was refused is in the books"
            return
        except CoterieError:
            await asyncio.sleep(random.random())
        else:
            assert receipt == f"receipt-{order.id}"
            assert await sales.get(order.id) == order, "an order that has a receipt is not in the books"
            return


@simulation.always
async def nothing_is_sold_twice() -> None:
    """What was delivered is on the shelf or sold, and only what was sold is charged and shipped."""
    books = await shop.books()
    assert books.left >= 0
    assert books.delivered == books.left + books.sold
    assert books.charged <= books.owed
    assert books.parcels == books.shipped_orders <= books.charged_orders


@simulation.eventually
async def the_books_balance() -> bool:
    """Every sale is charged and shipped after the last buyer has an answer."""
    return (await shop.books()).balanced
