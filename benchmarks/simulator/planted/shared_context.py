"""A global that threads share: a statement is made with the name of another customer.

MENDED=1 keeps the current customer in a thread-local.
"""

import os
import random
import threading
from types import SimpleNamespace

from coterie import App
from coterie.testing import Simulation

MENDED = os.environ.get("MENDED") == "1"

app = App("statements")
simulation = Simulation(app)
balances = app.map("balances", int)
statements = app.map("statements", str)
current = threading.local() if MENDED else SimpleNamespace()


def render(cents: int) -> str:
    return f"{current.customer}: {cents}"


@app.task
def make_statement(customer: str) -> None:
    current.customer = customer
    statements.sync.put(customer, render(balances.sync.get(customer, 0)))


@simulation.workload(clients=3)
async def customer() -> None:
    await make_statement.start(f"customer-{random.getrandbits(32):x}")


@simulation.always
async def customers_see_their_own_statements() -> None:
    async for item in statements.scan():
        assert item.value.startswith(item.key), f"{item.key} has got the statement {item.value!r}"
