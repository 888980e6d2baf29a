"""How long work waits when one of three nodes gets SIGKILL, with a lease of 30 s.

    python -m benchmarks.cluster.crashes [--quick] [--json]

Real processes, on SQLite and on PostgreSQL. A caller keeps eight pieces of each kind of work under way, and
each takes 0.1 s. A sample is the longest wait of a kind around one kill, without those 0.1 s.
"""

import asyncio
import logging
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable
from functools import partial
from uuid import uuid4

from lab import servers as lab

from coterie import App, step
from coterie.actors import Actor, actor
from coterie.events import Topic
from coterie.services import client, idempotent, service

from .._harness import Goal, Row, Sample, compare, loop_factory, main, start_node

TITLE = "The longest wait after one of three nodes was killed, with a lease of 30 s"
WORK_S, IN_FLIGHT = 0.1, 8

app = App("crashes")
orders, shipped = Topic(app, "orders", str, key=str), app.map("shipped", bool)


async def work() -> None:
    await asyncio.sleep(WORK_S)


@service(app)
class Desk:
    @idempotent
    async def serve(self) -> None:
        await work()


@actor(app)
class Cart(Actor[int]):
    async def add(self) -> None:
        await work()
        self.state += 1


@app.task
async def mail() -> None:
    await work()


@app.workflow
async def trip() -> None:
    await step(work)


@orders.subscribe(group="all")
async def ship(order: str) -> None:
    await work()
    await shipped.put(order, True)


async def event() -> None:
    await orders.publish(order := uuid4().hex)
    while not await shipped.get(order):  # noqa: ASYNC110 - another process writes it
        await asyncio.sleep(WORK_S / 4)


KINDS: dict[str, Callable[[], Awaitable[object]]] = {
    "call": client(app, Desk).serve,
    "task": mail,
    "workflow": trip,
    "actor": lambda: client(app, Cart).for_key(uuid4().hex).add(),
    "event": event,
}


async def longest_wait(kind: str, until: float) -> tuple[str, float]:
    longest_s = 0.0
    while (began := time.monotonic()) < until:
        await KINDS[kind]()
        longest_s = max(longest_s, time.monotonic() - began - WORK_S)
    return kind, longest_s


async def measure(name: str, url: str, kills: int) -> list[Row]:
    samples: dict[str, list[Sample]] = defaultdict(list)
    start = partial(start_node, "benchmarks.cluster.crashes:app", url, "--lease-s", "30")
    nodes = [await start() for _ in range(2)]
    try:
        async with app.connect(url):
            for _ in range(kills):
                nodes.append(await start())
                await asyncio.sleep(2)
                asyncio.get_running_loop().call_later(1, nodes[-3].kill)
                until = time.monotonic() + 2.5
                waits = await asyncio.gather(*(longest_wait(kind, until) for kind in [*KINDS] * IN_FLIGHT))
                for kind in KINDS:
                    samples[kind].append(Sample(max(wait_s for each, wait_s in waits if each == kind)))
    finally:
        for node in nodes:
            if node.returncode is None:
                node.kill()
            await node.wait()
    goals = [Goal(kind, at_most=1.0) for kind in KINDS]
    return compare(name, samples, in_flight=IN_FLIGHT, unit="s", goals=goals)


async def on_engines(kills: int) -> list[Row]:
    with tempfile.TemporaryDirectory() as folder:
        rows = await measure("sqlite", f"sqlite:///{folder}/crashes.db", kills)
    async with lab.start("postgres") as server:
        return rows + await measure("postgres", server.url, kills)


def run(quick: bool = False) -> list[Row]:
    """Kill nodes on each engine."""
    logging.getLogger("coterie").setLevel(logging.ERROR)  # That nodes die is no news here.
    with asyncio.Runner(loop_factory=loop_factory) as runner:
        return runner.run(on_engines(2 if quick else 5))


if __name__ == "__main__":
    main(TITLE, run, sys.argv[1:])
