"""A bank whose calls have got a tip. What nodes of one version have begun, the other ones finish."""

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
    tips: int = 0


accounts = app.map("accounts", Account)
totals = app.map("totals", int)


@app.transactional
async def pay(txn: Transaction, name: str, cents: int, tip: int = 0) -> int:
    account = await txn.get(accounts, name, Account())
    txn.put(accounts, name, replace(account, paid=account.paid + cents, tips=account.tips + tip))
    if tip:
        txn.put(totals, "tips", await txn.get(totals, "tips", 0) + tip)
    return account.paid + cents


@service(app)
class Bank:
    @idempotent
    async def charge(self, name: str, cents: int, tip: int = 0) -> int:
        paid = await pay(name, cents, tip)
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
    tip = random.choice(({}, {"tip": 2}))  # Old nodes can answer the calls without a tip.
    with idempotency_key(f"{random.getrandbits(64):x}"):
        replies: list[int] = []
        while len(replies) < 2:
            try:
                replies.append(await bank.charge(f"customer {number}", 5, **tip))
            except CoterieError:
                await asyncio.sleep(random.random())
        assert replies[0] == replies[1]


@simulation.eventually(within_s=60.0)
async def the_books_balance() -> bool:
    held = [item.value async for item in accounts.scan()]
    paid, tips = await totals.get("paid", 0), await totals.get("tips", 0)
    return (sum(each.paid for each in held), sum(each.tips for each in held)) == (paid, tips)
