"""A fingerprint of a set: two nodes give one cart different fingerprints, so a double click orders twice.

MENDED=1 sorts the articles.
"""

import hashlib
import os
import random
import uuid
from collections import Counter

from coterie import App
from coterie.services import client, service
from coterie.testing import Simulation

MENDED = os.environ.get("MENDED") == "1"
ARTICLES = ("tea", "cup", "pot", "tray", "spoon", "sugar")

app = App("carts")
simulation = Simulation(app)
orders = app.map("orders", str)


@service(app)
class Shop:
    async def order(self, cart: str, skus: list[str]) -> None:
        distinct = set(skus)
        text = ",".join([cart, *(sorted(distinct) if MENDED else distinct)])
        await orders.put(hashlib.sha256(text.encode()).hexdigest()[:16], cart)


shop = client(app, Shop)


@simulation.workload(clients=2)
async def buyer() -> None:
    cart, skus = uuid.uuid4().hex[:12], random.choices(ARTICLES, k=3)
    for _click in range(random.choice((1, 1, 2))):
        await shop.order(cart, skus)


@simulation.always
async def each_cart_is_ordered_once() -> None:
    for cart, count in Counter([order.value async for order in orders.scan()]).items():
        assert count == 1, f"the cart {cart} was ordered {count} times"
