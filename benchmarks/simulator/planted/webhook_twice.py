"""A webhook that is delivered twice: a wallet is topped up twice for one payment.

MENDED=1 notes the id of each event, in the transaction that credits it.
"""

import os
import random
import uuid

import httpx
from fastapi import FastAPI

from coterie import App, Transaction
from coterie.services import client, service
from coterie.testing import Simulation

MENDED = os.environ.get("MENDED") == "1"

app = App("wallets")
simulation = Simulation(app)
balances = app.map("balances", int)
seen = app.map("seen", bool)
paid_in: list[int] = []


@app.transactional
async def credit(txn: Transaction, event: str, cents: int) -> None:
    if MENDED:
        if await txn.get(seen, event, False):
            return
        txn.put(seen, event, True)
    txn.put(balances, "ada", await txn.get(balances, "ada", 0) + cents)


@service(app)
class Hooks:
    async def payment_received(self, event: str, cents: int) -> None:
        await credit(event, cents)


hooks = client(app, Hooks)


@simulation.outside("api.bank.example")
def bank() -> FastAPI:
    api = FastAPI()

    @api.post("/payments")
    async def pay(cents: int) -> None:
        paid_in.append(cents)
        simulation.send_webhook(hooks.payment_received, uuid.uuid4().hex, cents)

    return api


@simulation.workload(pause_s=2)
async def customer() -> None:
    async with httpx.AsyncClient() as http:
        await http.post("https://api.bank.example/payments", params={"cents": random.randint(1, 5000)})


@simulation.always
async def no_money_is_made() -> None:
    assert await balances.get("ada", 0) <= sum(paid_in), "the wallet holds more than was paid in"
