"""An app with some of everything, for `growth.py` and `crowd.py`. It keeps count of what each order has done.

python -m benchmarks.cluster._shop URL LEASE_S GOSSIP_S   runs a node
"""

import asyncio
import os
import sys
from collections.abc import Awaitable, Callable
from typing import NamedTuple

from coterie import App, Node, NodeConfig, Transaction, sleep, step
from coterie.actors import Actor, actor
from coterie.events import Topic
from coterie.services import client, service

from .._harness import loop_factory

_KINDS = "event", "later event", "workflow", "queued run"


class Program(NamedTuple):
    """An app, and how to use it."""

    app: App
    order: Callable[[int], Awaitable[None]]
    """Gives each block one piece of work."""
    effects: Callable[[int], Awaitable[list[int]]]
    """Returns how often each piece of an order has been done."""


def program(topics: int = 2, workflows: int = 2) -> Program:
    """Return the app, with so many topics and workflows."""
    app = App("shop")
    values, jobs = app.map("values", int), app.queue("jobs", concurrency=10_000)

    async def count(key: str, txn: Transaction) -> None:
        txn.put(values, key, await txn.get(values, key, 0) + 1)

    @app.transactional
    async def note(txn: Transaction, key: str) -> None:
        await count(key, txn)

    async def rest(key: str, seconds: float) -> None:
        await sleep(seconds)
        await step(note, key)

    events = [Topic(app, f"topic{number}", str, key=str) for number in range(topics)]
    for topic in events:
        topic.subscribe(group="counting")(count)
    flows = [app.workflow(name=f"flow{number}")(rest) for number in range(workflows)]
    queued = app.workflow(name="queued", queue=jobs)(rest)

    @actor(app)
    class Account(Actor[int]):
        async def add(self, amount: int) -> int:
            self.state += amount
            return self.state

    accounts = client(app, Account)

    @app.every(30)
    async def report() -> None:
        pass

    @service(app)
    class Shop:
        async def order(self, number: int) -> None:
            event, later, flow, run = (f"{kind} {number}" for kind in _KINDS)
            await values.put(f"cart {number}", number, ttl_s=2)
            await events[0].publish(event)
            await events[0].publish(later, after_s=1)
            await accounts.for_key(str(number)).add(1)
            await flows[0].options(after_s=1).start(flow, 1.0)
            await queued.start(run, 0.0)

    async def effects(number: int) -> list[int]:
        counts = [await values.get(f"{kind} {number}", 0) for kind in _KINDS]
        return [*counts, await accounts.for_key(str(number)).add(0)]

    return Program(app, client(app, Shop).order, effects)


async def serve(url: str, lease_s: float, gossip_s: float) -> None:
    """Be a node from the first line of input on, for ever. So all are loaded before any has work."""
    node = Node(program().app, NodeConfig(engine=url, http="off", lease_s=lease_s, gossip_s=gossip_s))
    os.write(1, b"loaded\n")
    sys.stdin.readline()
    os.nice(10)  # The server and its pooler come first, as if they had a machine of their own.
    await node.start()
    os.write(1, b"ready\n")
    await asyncio.Event().wait()


if __name__ == "__main__":
    asyncio.Runner(loop_factory=loop_factory).run(serve(sys.argv[1], *map(float, sys.argv[2:])))
