"""A lost answer is taken for a refusal: the card is charged, and the order is marked as failed.

MENDED=1 lets the task be retried, with the same idempotency key.
"""

import os
import uuid

import requests
from fastapi import FastAPI

from coterie import App
from coterie.testing import Simulation

MENDED = os.environ.get("MENDED") == "1"

app = App("checkout")
simulation = Simulation(app)
orders = app.map("orders", str)
charged: set[str] = set()


@simulation.outside("api.cards.example")
def cards() -> FastAPI:
    api = FastAPI()

    @api.put("/charges/{order}")
    def charge(order: str) -> None:
        charged.add(order)

    return api


@app.task
def pay(order: str) -> None:
    try:
        requests.put(f"https://api.cards.example/charges/{order}", timeout=5).raise_for_status()
    except requests.RequestException:
        if MENDED:
            raise
        orders.sync.put(order, "failed")
    else:
        orders.sync.put(order, "paid")


@simulation.workload(clients=2)
async def buyer() -> None:
    await pay.start(str(uuid.uuid4().int))


@simulation.always
async def failed_orders_cost_nothing() -> None:
    async for order in orders.scan():
        assert order.value == "paid" or order.key not in charged, f"{order.key} has failed, and was charged"
