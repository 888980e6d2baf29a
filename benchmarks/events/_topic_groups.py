"""The parts of the `topics` benchmark that have no peer: memory over a long run, and rebalances.

python -m benchmarks.events._topic_groups EVENTS      measures memory, in a process that has done nothing else
"""

from __future__ import annotations

import asyncio
import itertools
import sys
import time
from collections.abc import Awaitable

import psutil  # type: ignore[import-untyped]

from coterie import App
from coterie._core.ports.context import current
from coterie.events import Event, Topic
from coterie.testing import Cluster

from .._harness import Sample, loop_factory
from ._topic_load import PARTITIONS, Order, order

__all__ = ["CONSUMERS", "rebalances"]

CONSUMERS = 16
_PARTITIONS = 32
_EVERY_S = 0.05
_QUIET_S = 1.0
"""A group has settled when all members work and no partition has moved for this long."""
_CHUNK = 2000


async def memory(events: int) -> tuple[float, float]:
    """Pass events through a node; return its peak memory in MiB during the first fifth, and afterwards."""
    app, handled = App("bench"), asyncio.Semaphore(0)
    orders = Topic(app, "orders", Order, key=lambda order: order.key, partitions=PARTITIONS)
    sizes: list[float] = []

    @orders.subscribe(group="bench")
    async def handle(_event: Order) -> None:
        handled.release()

    async with Cluster(app, nodes=1, engine="sqlite", lease_s=10):
        for first in range(0, events, _CHUNK):
            await orders.publish_many(map(order, range(first, first + _CHUNK)))
            for _ in range(_CHUNK):
                await handled.acquire()
            sizes.append(psutil.Process().memory_info().rss / 2**20)
    return max(sizes[: len(sizes) // 5]), max(sizes[len(sizes) // 5 :])


class _Group:
    """Watches from its handler which node works on each partition."""

    def __init__(self, url: str) -> None:
        app = App("group")
        self.cluster = Cluster(app, nodes=CONSUMERS, engine=url, lease_s=30)
        self._topic = Topic(app, "ticks", int, key=str, partitions=_PARTITIONS)
        self._topic.subscribe_events(group="bench")(self._handle)
        self._owners: dict[int, str] = {}
        self._keys: dict[int, int] = {}
        self._moved_at: dict[int, float] = {}
        self._handled_at: dict[int, list[float]] = {}

    async def _handle(self, event: Event[int]) -> None:
        now, node = time.perf_counter(), current().node
        self._keys[event.partition] = event.value
        self._handled_at.setdefault(event.partition, []).append(now)
        if self._owners.get(event.partition) != node:
            self._owners[event.partition], self._moved_at[event.partition] = node, now

    async def feed(self) -> None:
        """Find a key of each partition, then keep publishing to all of them."""
        await self._topic.publish_many(range(20 * _PARTITIONS))
        while True:
            await asyncio.gather(self._topic.publish_many(list(self._keys.values())), asyncio.sleep(_EVERY_S))

    async def after(self, change: Awaitable[object]) -> tuple[Sample, Sample]:
        """Return the seconds until the last move, and the longest pause in ms of a partition that stayed."""
        began = time.perf_counter()
        self._moved_at, self._handled_at = {}, {}
        async with asyncio.timeout(120):
            await change
            while True:
                now, last = time.perf_counter(), max(self._moved_at.values(), default=began)
                members = {node.name for node in self.cluster.nodes}
                if set(self._owners.values()) == members and now > last + _QUIET_S:
                    break
                await asyncio.sleep(_EVERY_S)
        pauses_s = [
            later - earlier
            for partition in self._owners.keys() - self._moved_at.keys()
            for earlier, later in itertools.pairwise([began, *self._handled_at.get(partition, ()), now])
        ]
        return Sample(last - began), Sample(max(pauses_s, default=0) * 1000)


async def rebalances(url: str, rounds: int) -> dict[str, list[tuple[Sample, Sample]]]:
    """Change a group under load; return what `_Group.after` measured for each kind of change."""
    group = _Group(url)
    found: dict[str, list[tuple[Sample, Sample]]] = {"no change": [], "leave": [], "join": [], "crash": []}
    async with group.cluster as cluster, asyncio.TaskGroup() as tasks:
        feeding = tasks.create_task(group.feed())
        await group.after(asyncio.sleep(0))
        for _ in range(rounds):
            found["no change"].append(await group.after(asyncio.sleep(0)))
            found["leave"].append(await group.after(cluster.nodes.pop().close()))
            found["join"].append(await group.after(cluster.add()))
            found["crash"].append(await group.after(cluster.kill(-1)))
            await group.after(cluster.add())
        feeding.cancel()
    return found


if __name__ == "__main__":
    with asyncio.Runner(loop_factory=loop_factory) as runner:
        print(*runner.run(memory(int(sys.argv[1]))))
