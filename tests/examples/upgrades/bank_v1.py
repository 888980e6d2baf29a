"""The old version of `bank`: idempotent calls, transactions and a schedule, ended in the middle."""

import asyncio
import random
from dataclasses import dataclass, replace

from coterie import App, CoterieError, Transaction
from coterie._core.schedules import SchedulePolicy
from coterie.services import client, idempotency_key, idempotent, service
from coterie.testing import Simulation

app = App("bank")
simulation = Simulation(app)


@dataclass(frozen=True)
class Account:
    paid: int = 0


accounts = app.map("accounts", Account)
totals = app.map("totals", int)


@app.transactional
async def pay(txn: Transaction, name: str, cents: int) -> int:
    account = await txn.get(accounts, name, Account())
    txn.put(accounts, name, replace(account, paid=account.paid + cents))
    return account.paid + cents


@service(app)
class Bank:
    @idempotent
    async def charge(self, name: str, cents: int) -> int:
        paid = await pay(name, cents)
        await asyncio.sleep(random.random())
        await totals.update("paid", lambda total: total + cents, default=0)
        return paid


bank = client(app, Bank)


@app.every(1.0, policy=SchedulePolicy(missed="all", overlap="queue"))
async def interest() -> None:
    await accounts.update("bank", lambda old: replace(old, paid=old.paid + 1), default=Account())
    await asyncio.sleep(random.random())
    await totals.update("paid", lambda total: total + 1, default=0)


@simulation.workload(clients=4, pause_s=0.5)
async def customer(number: int) -> None:
    with idempotency_key(f"{random.getrandbits(64):x}"):
        replies: list[int] = []
        while len(replies) < 2:
            try:
                replies.append(await bank.charge(f"customer {number}", 5))
            except CoterieError:
                await asyncio.sleep(random.random())
        assert replies[0] == replies[1]
