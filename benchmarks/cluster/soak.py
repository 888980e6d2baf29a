"""An hour of a program that uses all blocks, on PostgreSQL, under kills, pauses and promoted standbys.

    python -m benchmarks.cluster.soak [--minutes 60] [--quick] [--json]

Three nodes, and a primary with two standbys, one of which confirms each commit. Each minute, one node is
killed and one is paused. Every ten minutes the primary is killed. The driver repeats each order until it has
an answer, and adds up the answers itself. It exits with 1 if the books differ from its sums, or memory grows.

Two nodes are never killed, and their memory is measured. Among the other benchmarks, the soak lasts two
minutes.
"""

import argparse
import asyncio
import logging
import random
import signal
import statistics
import sys
import tempfile
import time
from collections import Counter
from contextlib import suppress
from functools import partial
from typing import Any
from uuid import uuid4

import asyncpg
import psutil  # type: ignore[import-untyped]
from lab import servers as lab

from coterie import CoterieError
from coterie.services import client, idempotency_key

from .._harness import Row, figure, loop_factory, main, start_node
from ._soak_shop import BOOKS, KEPT_S, Declined, Desk, Order, app

TITLE = "All blocks together on PostgreSQL, under kills, pauses and promoted standbys"
ORDERS_PER_S = 1.5
PATIENCE_S = 120
"""How long an order may wait for its answer, and the books for the last order."""
FLAT_MB_PER_MINUTE = 0.1
"""A node keeps the metrics of its last hour, so even a sound one grows a little for that long."""
SURVIVORS = ("first", "second")
NODES = (*SURVIVORS, "victim")
SIZES = """
SELECT 'connections', count(*) - 1 FROM pg_stat_activity WHERE datname = current_database()
UNION ALL SELECT 'keys', count(*) FROM coterie.kv
UNION ALL SELECT 'events', count(*) FROM coterie.records
UNION ALL SELECT 'MB of ' || CASE WHEN tablename = 'kv' THEN 'keys' ELSE 'other tables' END,
  sum(pg_total_relation_size('coterie.' || tablename)) / 1e6
  FROM pg_tables WHERE schemaname = 'coterie' GROUP BY 1
"""

desk = client(app, Desk)


class Customers:
    """The load, and the sums of what it was told."""

    def __init__(self) -> None:
        self.expected: Counter[str] = Counter()
        self.waits_s: list[float] = []

    async def come(self, until: asyncio.Event) -> None:
        async with asyncio.TaskGroup() as orders:
            while not until.is_set():
                customer, amount = str(random.randrange(20)), random.getrandbits(40)
                orders.create_task(self._buy(Order(uuid4().hex, customer, amount, random.random() < 0.9)))
                await asyncio.sleep(random.expovariate(ORDERS_PER_S))

    async def _buy(self, order: Order) -> None:
        began = time.monotonic()
        with suppress(Declined):
            await self._insist(order, began + PATIENCE_S)
            self.expected.update(dict.fromkeys(BOOKS, order.amount))
        self.expected["calls"] += order.amount
        self.waits_s.append(time.monotonic() - began)

    async def _insist(self, order: Order, until: float) -> None:
        while True:
            try:
                with idempotency_key(order.id):
                    return await desk.buy(order)
            except CoterieError:
                if time.monotonic() > until:
                    raise
                await asyncio.sleep(1)

    async def audit(self) -> dict[str, int]:
        """Wait for the books to balance, and return by how much each one is still off."""
        until = time.monotonic() + PATIENCE_S
        while True:
            off = Counter(await desk.totals())
            off.subtract(self.expected)
            if not any(off.values()) or time.monotonic() > until:
                return {book: amount for book, amount in off.items() if amount}
            await asyncio.sleep(1)


class Site:
    """The nodes and their servers: what is done to them, and what is measured of them."""

    def __init__(self, servers: lab.Cluster, folder: str) -> None:
        self._servers, self._folder = servers, folder
        self._nodes: dict[str, asyncio.subprocess.Process] = {}

    async def start(self, name: str) -> None:
        options = ("--name", name, "--data", self._folder, "--replies-s", str(KEPT_S), "--processes", "1")
        self._nodes[name] = await start_node("benchmarks.cluster._soak_shop:app", self._servers.url, *options)

    async def kill(self, *names: str) -> None:
        for name in names or list(self._nodes):
            with suppress(ProcessLookupError):
                self._nodes[name].kill()
            await self._nodes[name].wait()

    async def pause(self, name: str, seconds: float) -> None:
        self._nodes[name].send_signal(signal.SIGSTOP)
        await asyncio.sleep(seconds)
        self._nodes[name].send_signal(signal.SIGCONT)

    async def promote(self) -> None:
        """Kill the primary, promote the standby that has everything, and make the old primary a standby."""
        old = await self._servers.leader()
        await self._servers.kill(old)
        await asyncio.sleep(1)
        received = {
            member: (await fetch(url, "SELECT pg_last_wal_receive_lsn()"))[0][0]
            for member, url in enumerate(self._servers.urls)
            if member != old
        }
        await self._servers.promote(max(received, key=received.__getitem__))
        await self._servers.restart(old)

    async def measure(self) -> dict[str, float]:
        sizes = {name: float(size) for name, size in await fetch(self._servers.url, SIZES)}
        for name in SURVIVORS:
            process = psutil.Process(self._nodes[name].pid)
            sizes[f"MB of the {name} node"] = process.memory_info().rss / 1e6
            sizes[f"files of the {name} node"] = process.num_fds()
        return sizes


async def fetch(url: str, statement: str) -> Any:
    sql = await asyncpg.connect(url)
    try:
        return await sql.fetch(statement)
    finally:
        await sql.close()


async def disturb(site: Site, customers: Customers, minutes: int, minute_s: float) -> list[dict[str, float]]:
    """Cause the faults of each minute, and return what was measured at its end."""
    samples, began = [], time.monotonic()
    for minute in range(minutes):
        await asyncio.sleep(minute_s * random.uniform(0.1, 0.2))
        await site.kill("victim")
        await asyncio.sleep(minute_s * random.uniform(0, 0.1))
        await site.start("victim")
        await asyncio.sleep(minute_s * random.uniform(0, 0.2))
        await site.pause(random.choice(NODES), random.uniform(1, 6))  # The lease is 3 s.
        if minute % 10 == 0:
            await site.promote()
        await asyncio.sleep(began + (minute + 1) * minute_s - time.monotonic())
        samples.append(await site.measure())
        sizes = ", ".join(f"{round(size, 1):g} {name}" for name, size in samples[-1].items())
        sys.stderr.write(f"minute {minute + 1}: {len(customers.waits_s)} orders, {sizes}\n")
    return samples


async def soak(minutes: int, minute_s: float) -> list[Row]:
    customers, over = Customers(), asyncio.Event()
    async with lab.start(
        "postgres", members=3, settings={"synchronous_standby_names": "ANY 1 (*)"}
    ) as servers:
        with tempfile.TemporaryDirectory() as folder:
            site = Site(servers, folder)
            try:
                await asyncio.gather(*map(site.start, NODES))
                async with app.connect(servers.url):
                    async with asyncio.TaskGroup() as load:
                        load.create_task(customers.come(until=over))
                        samples = await disturb(site, customers, minutes, minute_s)
                        over.set()
                    off = await customers.audit()
            finally:
                await site.kill()
    rows = [
        figure("answered", "orders", [len(customers.waits_s)]),
        figure("wait for an answer", "s", customers.waits_s),
        figure(f"books that are off {off or ''}".strip(), "books", [len(off)], at_most=0),
    ]
    half = samples[minutes // 2 :]
    for name in half[0]:
        values = [sample[name] for sample in half]
        rows.append(figure(f"second half: {name}", "", values))
        if name.startswith("MB") and minutes >= 10:
            slope = statistics.linear_regression(range(len(values)), values).slope
            bound = {"at_most": FLAT_MB_PER_MINUTE} if name.endswith("node") and minutes >= 60 else {}
            rows.append(figure(f"second half: growth in {name}", "per min", [slope], **bound))
    return rows


def run(quick: bool = False, minutes: int = 2) -> list[Row]:
    """Soak for `minutes`. If `quick`, cause each fault once, in a few seconds."""
    logging.getLogger("coterie").setLevel(logging.ERROR)  # That nodes die is no news here.
    with asyncio.Runner(loop_factory=loop_factory) as runner:
        return runner.run(soak(1, 5) if quick else soak(minutes, 60))


if __name__ == "__main__":
    parser = argparse.ArgumentParser(add_help=False)
    parser.add_argument("--minutes", type=int, default=60)
    options, others = parser.parse_known_args()
    if options.minutes < 1:
        parser.error("--minutes must be at least 1")
    measured = main(TITLE, partial(run, minutes=options.minutes), others)
    sys.exit(0 if all(verdict.reached for each in measured for verdict in each.goals) else 1)
