"""Simulates the three apps together, with a small app in place of the payment provider.

cd examples/microservices
coterie sim simulation.py
"""

import random
import time
from contextlib import suppress

from audit import Books
from checkout import app as checkout
from inventory import app as inventory
from shipping import app as shipping

from coterie import App
from coterie.errors import Conflict
from coterie.services import client, service
from coterie.testing import Simulation

payments = App("payments")
payments.error(status=402)(checkout.Declined)
charges = payments.map("charges", tuple[str, int])


@service(payments)
class Payments(checkout.Payments):
    """The fake provider."""

    async def charge(self, key: str, order_id: str, cents: int) -> None:
        if cents > 600:
            raise checkout.Declined("the card has a limit")
        with suppress(Conflict):
            await charges.put(key, (order_id, cents), expect=0)

    async def refund(self, key: str, order_id: str) -> None:
        await charges.put(key, (order_id, 0))


app = checkout.app
checkout.payments = client(app, Payments, app="payments")
books = Books(checkout.engine, inventory.engine, shipping.engine)

simulation = Simulation(app, inventory.app, shipping.app, payments)
Simulation(checkout.app).simulated_database(lambda _url: checkout.create_tables())
Simulation(inventory.app).simulated_database(lambda _url: inventory.create_tables())
Simulation(shipping.app).simulated_database(lambda _url: shipping.create_tables())


@simulation.workload(clients=2)
def customer() -> None:
    """Order some tea. Five are too expensive for the card, and some orders lack an address."""
    item = checkout.Item("tea", random.randint(1, 5))
    checkout.place(f"{random.getrandbits(48):x}", item, random.choice(("Main Street 1",) * 4 + ("",)))
    time.sleep(2)


@simulation.always
def nothing_happens_twice() -> None:
    """No order has two reservations, parcels or notifications."""
    assert not books.duplicates(), books.duplicates()


@simulation.eventually(within_s=60)
def the_books_balance() -> None:
    """Each order is shipped and paid, or else it has left no trace."""
    assert books.are_closed()
    with simulation.on(payments):
        charged = [entry.value for entry in charges.sync.scan()]
    assert not books.discrepancies(charged), books.discrepancies(charged)
