"""The old version of `moved_step`: first the account, then the total."""

import asyncio
import random

from coterie import App, CoterieError
from coterie.services import client, idempotency_key, idempotent, service
from coterie.testing import Simulation

app = App("moved-step")
simulation = Simulation(app)
amounts = app.map("amounts", int)


@service(app)
class Bank:
    @idempotent
    async def pay(self, name: str) -> None:
        await amounts.update(name, lambda paid: paid + 1, default=0)
        await asyncio.sleep(3.0)
        await amounts.update("total", lambda paid: paid + 1, default=0)


bank = client(app, Bank)


@simulation.workload(clients=6, pause_s=0.1)
async def customer(number: int) -> None:
    with idempotency_key(f"{random.getrandbits(64):x}"):
        while True:
            try:
                return await bank.pay(f"customer {number}")
            except CoterieError:
                await asyncio.sleep(3.0)
