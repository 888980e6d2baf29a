"""Webhooks that overtake each other: a subscription stays active after it was cancelled.

MENDED=1 ignores an event that is older than what is stored.
"""

import asyncio
import os
import uuid

import httpx
from fastapi import FastAPI

from coterie import App
from coterie.services import client, service
from coterie.testing import Simulation

MENDED = os.environ.get("MENDED") == "1"

app = App("subscriptions")
simulation = Simulation(app)
plans = app.map("plans", tuple[int, str])
histories: dict[str, list[str]] = {}


@service(app)
class Hooks:
    async def changed(self, customer: str, number: int, status: str) -> None:
        event = (number, status)
        await plans.update(customer, lambda known: max(known, event) if MENDED else event, default=event)


hooks = client(app, Hooks)


@simulation.outside("api.billing.example")
def billing() -> FastAPI:
    api = FastAPI()

    @api.put("/subscriptions/{customer}")
    async def change(customer: str, status: str) -> None:
        history = histories.setdefault(customer, [])
        history.append(status)
        simulation.send_webhook(hooks.changed, customer, len(history), status)

    return api


@simulation.workload(clients=2)
async def customer() -> None:
    url = f"https://api.billing.example/subscriptions/{uuid.uuid4().int}"
    async with httpx.AsyncClient() as http:
        await http.put(url, params={"status": "active"})
        await asyncio.sleep(2)
        await http.put(url, params={"status": "cancelled"})


@simulation.eventually(within_s=60)
async def both_sides_agree() -> None:
    ours = {plan.key: plan.value[1] async for plan in plans.scan()}
    for name, history in list(histories.items()):
        assert ours.get(name) == history[-1], f"{name} is {history[-1]}, but {ours.get(name)} for us"
