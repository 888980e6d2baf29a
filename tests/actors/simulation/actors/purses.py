"""Actors that use hooks, timers, reminders, maps, events, and calls in both directions."""

import asyncio
import random
from contextlib import suppress
from dataclasses import dataclass

from coterie import App, StrongMap, Transaction
from coterie.actors import Actor, actor, reentrant
from coterie.errors import CallCycle
from coterie.events import Topic
from coterie.services import client
from coterie.testing import Simulation

app = App("purses")
simulation = Simulation(app)
totals = app.map("totals", int)
payments = Topic(app, "payments", int, partitions=1)


@dataclass
class Money:
    balance: int = 0
    sent: int = 0
    ticks: int = 0


@actor(app, idle_s=1)
class Purse(Actor[Money]):
    async def on_activate(self) -> None:
        self.state.ticks += 1
        self.start_timer(self._tick, after_s=0.7, every_s=0.7)

    async def _tick(self) -> None:
        self.state.ticks += 1

    async def pay(self, to: str) -> int:
        self.state.balance -= 1
        self.state.sent += 1
        self.remind(self._deliver, to, after_s=0, name=str(self.state.sent))
        self.emit(payments, 1)
        return self.state.sent

    async def pay_now(self, to: str) -> int:
        self.state.balance -= 1
        self.state.sent += 1
        await purse(to).receive(self.key)  # It comes first, since it may be refused as a deadlock.
        await payments.publish(1)
        return self.state.sent

    async def _deliver(self, to: str) -> None:
        await asyncio.sleep(0.05)
        await purse(to).receive(self.key)

    async def receive(self, sender: str) -> None:
        await purse(sender).sent()
        await totals.update("received", lambda n: n + 1, default=0)
        self.state.balance += 1

    @reentrant
    async def sent(self) -> int:
        return self.state.sent


purse = client(app, Purse).for_key


@payments.subscribe(group="counting")
async def count(amount: int, txn: Transaction) -> None:
    txn.put(totals, "emitted", await txn.get(totals, "emitted", 0) + amount)


@simulation.workload(clients=3, pause_s=1.0)
async def pay() -> None:
    sender, receiver = random.sample("abcd", 2)
    with suppress(CallCycle):
        assert (
            await random.choice([purse(sender).pay, purse(sender).pay_now])(receiver)
            <= await purse(sender).sent()
        )


@simulation.eventually(within_s=900)
async def each_payment_has_arrived_once() -> None:
    purses = [each.value async for each in app.declared(StrongMap)["Purse"].scan()]
    assert sum(each.balance for each in purses) == 0
    assert (
        sum(each.sent for each in purses) == await totals.get("received", 0) == await totals.get("emitted", 0)
    )
