"""On PostgreSQL, limits and order hold while nodes die, an operator changes a limit, and keys are set aside.

The oracle is what the tasks themselves record.
"""

import asyncio
import random
from collections import defaultdict
from contextlib import AsyncExitStack

import pytest
from core.runs.real_nodes import query
from seeds import SEED, nightly
from virtual import until

from coterie import App, Node, NodeConfig, Retry
from coterie._ops.admin.queues import set_queue

pytestmark = [pytest.mark.ci, pytest.mark.servers("postgres")]

KEYS = [f"customer-{number}" for number in range(24)]
CONCURRENCY = 50


class Shop:
    """A run is in progress from its first attempt until the test lets one return, also through a crash."""

    def __init__(self) -> None:
        self.app = App("shop")
        self.queues = {
            "ordered": self.app.queue("ordered", per_key=1),
            "shared": self.app.queue("shared", per_key=1, concurrency=CONCURRENCY),
        }
        self.allowed = {"ordered": 1, "shared": 1}
        self.started = defaultdict[tuple[str, str], list[int]](list)
        self.begun = defaultdict[tuple[str, str], list[int]](list)
        self.in_progress: dict[int, tuple[str, str, asyncio.Event]] = {}
        self.breaches: list[str] = []

        @self.app.task(retry=Retry(attempts=100))
        async def work(queue: str, key: str, number: int) -> None:
            if number not in self.begun[queue, key]:
                self.begun[queue, key].append(number)
                self.in_progress[number] = queue, key, asyncio.Event()
                self._check(queue, key)
            if number in self.in_progress:
                await self.in_progress[number][2].wait()

        self.work = work

    def _check(self, queue: str, key: str) -> None:
        keys = [each_key for each_queue, each_key, _ in self.in_progress.values() if each_queue == queue]
        if keys.count(key) > self.allowed[queue] or len(keys) > CONCURRENCY:
            self.breaches.append(f"{queue} has {len(keys)} runs, and {keys.count(key)} of {key}")

    async def start(self, queue: str, key: str) -> None:
        number = sum(map(len, self.started.values()))
        self.started[queue, key].append(number)
        await self.work.options(queue=self.queues[queue], key=key).start(queue, key, number)

    def finish(self, numbers: list[int]) -> None:
        for number in numbers:
            self.in_progress.pop(number)[2].set()


@pytest.mark.parametrize("seed", [SEED, *(nightly(SEED + more) for more in range(1, 6))])
async def test_limits_and_order_hold_and_every_run_ends(postgres_url: str, seed: int) -> None:
    rng = random.Random(seed)
    shop = Shop()
    config = NodeConfig(engine=postgres_url, http="off", lease_s=5)

    async def count(condition: str) -> int:
        [row] = await query(postgres_url, f"SELECT count(*) FROM run_rows WHERE {condition}")
        return row["count"]

    async def start_node() -> Node:
        node = Node(shop.app, config)
        stack.push_async_callback(node.crash)
        await node.start()
        return node

    async with AsyncExitStack() as stack:
        nodes = [await start_node() for _ in range(3)]
        connection = await stack.enter_async_context(shop.app.connect(postgres_url))
        for turn in range(40):
            for _ in range(150 if turn == 0 else 8):
                await shop.start(rng.choice(list(shop.queues)), rng.choice(KEYS))
            shop.finish(rng.sample(sorted(shop.in_progress), min(len(shop.in_progress), 6)))
            if turn == 10:
                await until(lambda: count("rank >= 100"), every_s=0.1)
            if turn in {15, 30}:  # A raised limit must reach the keys that were set aside under the old one.
                shop.allowed["shared"] += 1
                await set_queue(connection.runtime, "shared", per_key=shop.allowed["shared"])
            if turn % 10 == 5:
                await nodes.pop(rng.randrange(3)).crash()
                nodes.append(await start_node())

        async def has_ended() -> bool:
            shop.finish(list(shop.in_progress))
            return not await count("status <> 'done'")

        await until(has_ended, 300, every_s=0.05)

    assert shop.breaches == []
    for (queue, key), numbers in shop.started.items():
        assert (shop.begun[queue, key] if queue == "ordered" else sorted(shop.begun[queue, key])) == numbers
