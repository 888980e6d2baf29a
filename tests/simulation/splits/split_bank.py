"""A program with a split, for `coterie sim`."""

import random

from coterie import App, Transaction, idempotent

app = App("bank")
customers = app.split("customers", until="/")
balances = app.map("balances", int, split=customers)
saved = app.map("saved", int)


@app.transactional
async def save(txn: Transaction, customer: str) -> None:
    txn.put(balances, customer, await txn.get(balances, customer, 0) - 1)
    txn.put(saved, customer, await txn.get(saved, customer, 0) + 1)


@app.service
class Bank:
    @idempotent
    async def save(self, customer: str) -> None:
        await save(customer)


@app.workload(clients=2, pause_s=0.2)
async def customer() -> None:
    name = random.choice(("ada", "bob", "cy", "dee"))
    await app.client(Bank).save(name)
    await balances.put(f"{name}/draft", 0)
    await balances.get(f"{name}/draft")
    await balances.delete(f"{name}/draft")


@app.always
async def no_money_is_lost() -> bool:
    return sum([item.value for each in (balances, saved) async for item in each.scan()]) == 0
