"""The world around the shop of `shop.py`: its orders, its payment provider, and the audit of its books."""

import random
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass

from aiohttp import web

from ._checkout import Order

ARTICLES = ("tea", "coffee", "cocoa", "sugar", "milk")
STOCK = dict.fromkeys(ARTICLES, 10**8) | {"honey": 0}


def make_order(number: int) -> Order:
    """Return the order with this number. One in twenty is sold out, and one in twenty is declined."""
    choose = random.Random(number)
    sku = "honey" if number % 20 == 7 else choose.choice(ARTICLES)
    amount = 0 if number % 20 == 14 else choose.randint(100, 9999)
    return Order(f"order-{number}", sku, choose.randint(1, 3), amount)


def status_for(order: Order) -> int:
    """Return the HTTP status with which a correct shop answers."""
    return 409 if not STOCK[order.sku] else 200 if order.amount else 402


class Provider:
    """A payment provider that charges once for each key. For one charge in fifty, its answer gets lost."""

    def __init__(self) -> None:
        self.charges: dict[str, str | None] = {}
        """The order of each key, or None if the key is void."""

    async def handle(self, request: web.BaseRequest) -> web.Response:
        """Answer `/charge` and `/void`."""
        key = request.query["key"]
        if request.path == "/void":
            self.charges[key] = None
        elif request.query["amount"] == "0":
            return web.Response(status=402)
        elif key not in self.charges:
            self.charges[key] = request.query["order"]
            if len(self.charges) % 50 == 0:
                return web.Response(status=503)
        return web.Response()


@dataclass(frozen=True)
class Books:
    """What a shop has stored: pieces by article, and sales and parcels by order."""

    stock: Mapping[str, int]
    sales: Mapping[str, int]
    parcels: Mapping[str, int]


def audit(answers: Mapping[Order, int | None], books: Books, provider: Provider) -> tuple[int, int]:
    """Return how many things are missing, and how many are there too often.

    The things are right answers, sales, charges, parcels, and pieces taken off the stock. What there should
    be follows from the orders alone.
    """
    due: Counter[tuple[str, str]] = Counter()
    for order in answers:
        if status_for(order) == 200:
            due.update((kind, order.id) for kind in ("sale", "charge", "parcel"))
            due["pieces", order.sku] += order.quantity
    found = Counter(("charge", order) for order in provider.charges.values() if order)
    taken = {sku: pieces - books.stock.get(sku, 0) for sku, pieces in STOCK.items()}
    for kind, counts in (("sale", books.sales), ("parcel", books.parcels), ("pieces", taken)):
        found.update({(kind, name): count for name, count in counts.items()})
    wrong = sum(status != status_for(order) for order, status in answers.items())
    return wrong + (due - found).total(), (found - due).total()
