"""Runs in a queue on nodes under every fault.

Each run signs in and out, in transactions. So the map of those that are inside always says who has a place,
and each run has written down how full it was when it came. Whatever happens to the nodes and the engine:

* there are never more runs inside than the queue and their key allow;
* every run has its turn, also if it was cancelled or its node has died.
"""

import asyncio
import random
from typing import Any

from operating import check_nothing_is_left

from coterie import App, CoterieError, Transaction, sleep, step
from coterie.errors import Cancelled
from coterie.testing.simulation import Violation, World
from coterie.testing.simulation.nodes import connected, run_node
from coterie.testing.simulation.standin import StandIn

NODES = ("a", "b", "c")
PLACES, PER_KEY = 4, 2
PROMISE = "a queue lets only so many runs go on, and each has its turn"


class Office:
    """The program."""

    def __init__(self) -> None:
        self.app = app = App("office")
        self.inside = inside = app.map("inside", dict[str, str])
        self.seen = seen = app.map("seen", tuple[int, int])
        self.queue = app.queue("desks", concurrency=PLACES, per_key=PER_KEY)

        @app.transactional
        async def enter(txn: Transaction, run: str, customer: str) -> None:
            there = {**(await txn.get(inside, "all") or {}), run: customer}
            txn.put(inside, "all", there)
            txn.put(seen, run, (len(there), sum(each == customer for each in there.values())))

        @app.transactional
        async def leave(txn: Transaction, run: str, customer: str) -> None:
            there = await txn.get(inside, "all") or {}
            txn.put(inside, "all", {name: each for name, each in there.items() if name != run})

        @app.workflow
        async def visit(run: str, customer: str, nap_s: float) -> None:
            await step(enter, run, customer, undo=leave)
            await sleep(nap_s)
            await step(leave, run, customer)

        self.visit = visit

    async def send(self, engine: StandIn, number: int, count: int) -> None:
        """Start runs at once, cancel some, and see to the end of all."""
        async with connected(engine, self.app):
            await asyncio.gather(*(self._send(f"{number}-{each}") for each in range(count)))

    async def _send(self, run: str) -> None:
        customer = random.choice(("ada", "ada", "bob", "eve"))
        nap_s, after_s = random.choice((0.0, 0.1, 1.0, 12.0)), random.choice((0.0, 0.0, 3.0))
        cancel_after_s, priority = random.choice((None, None, None, 0.0, 2.0)), random.choice((0, 0, 5))
        while True:
            try:
                handle = await self.visit.options(
                    id=run, queue=self.queue, key=customer, priority=priority, after_s=after_s
                ).start(run, customer, nap_s)
                if cancel_after_s is not None:
                    await asyncio.sleep(cancel_after_s)
                    await handle.cancel()
                await handle.result()
            except Cancelled:
                return
            except CoterieError:
                await asyncio.sleep(random.random())
            else:
                return


async def under_faults(world: World) -> dict[str, Any]:
    """Every kind of fault; afterwards all runs have had their turn, and no place is taken."""
    office, engine = Office(), StandIn(world)
    await engine.start()
    for name in NODES:
        await world.start(name, run_node, engine, office.app)
    senders = [f"sender-{number}" for number in range(3)]
    for number, name in enumerate(senders):
        await world.start(name, office.send, engine, number, 12)
    async with world.storm(30.0, hosts=[*NODES, engine.name]):
        await asyncio.sleep(30.0)
    for name in NODES:
        world.revive(name)
    try:
        async with asyncio.timeout(900):
            for name in senders:
                await world.wait(name)
    except TimeoutError:
        raise Violation("long after the last fault a run has not had its turn", promise=PROMISE) from None
    world.check_processes()
    most = [0, 0]
    async with connected(engine, office.app):
        for number in range(3):
            for each in range(12):
                for what, there in enumerate(await office.seen.get(f"{number}-{each}") or ()):
                    most[what] = max(most[what], there)
        if most[0] > PLACES or most[1] > PER_KEY:
            raise Violation(f"{most[0]} runs were under way at once, {most[1]} of one key", promise=PROMISE)
    await check_nothing_is_left(engine, office.app)
    return {"most": most[0], "of_a_key": most[1]}
