"""How long an idle actor on another node takes to answer, over the wire and through the engine.

    python -m benchmarks.cluster.actor_routes [--quick] [--json]

The node is a real process with default settings. To measure the route through the engine, the caller claims
to be in another container, so that it cannot use the node's loopback address.
"""

from __future__ import annotations

import asyncio
import random
import statistics
import time

import lab
from lab.servers.pooler import Pooler

from coterie import App
from coterie.actors import Actor, actor
from coterie.services import client

from .._harness import Goal, Row, Sample, compare, loop_factory, main, start_node

__all__ = ["TITLE", "app", "run"]

TITLE = "An actor on another node, with and without a connection to that node"
GOALS = (Goal("through PostgreSQL", at_most=100), Goal("through PgBouncer", at_most=1200))

app = App("routes")


@actor(app)
class Cart(Actor[int]):
    async def add(self) -> int:
        self.state += 1
        return self.state


async def measure(url: str, calls: int, *, is_peer: bool) -> list[Sample]:
    """Return the median milliseconds of a call after a pause."""
    node = await start_node("benchmarks.cluster.actor_routes:app", url)
    latencies_s = []
    try:
        async with app.connect(url) as connection:
            if not is_peer:
                connection.runtime.machine = "another container"
            cart = client(app, Cart).for_key("ann")
            await cart.add()
            for _ in range(calls):
                await asyncio.sleep(4 + random.random())  # Until the node polls at its slowest rate.
                began = time.perf_counter()
                await cart.add()
                latencies_s.append(time.perf_counter() - began)
    finally:
        node.kill()
        await node.wait()
    return [Sample.of(1000 * statistics.median(latencies_s), latencies_s)]


async def on_routes(calls: int) -> list[Row]:
    async with lab.start("postgres") as server, Pooler(server.addresses[0], size=20) as pooler:
        pooled = f"postgresql://postgres@{pooler.address}/coterie"
        samples = {
            "as peers": await measure(f"{server.url}?schema=peers", calls, is_peer=True),
            "through PostgreSQL": await measure(f"{server.url}?schema=direct", calls, is_peer=False),
            "through PgBouncer": await measure(f"{pooled}?schema=pooled", calls, is_peer=False),
        }
    return compare("a call", samples, unit="ms", goals=GOALS)


def run(quick: bool = False) -> list[Row]:
    """Call an actor over each route."""
    with asyncio.Runner(loop_factory=loop_factory) as runner:
        return runner.run(on_routes(5 if quick else 21))


if __name__ == "__main__":
    main(TITLE, run)
