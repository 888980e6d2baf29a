"""The load that every candidate of the `topics` benchmark gets, and the events that it consists of."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import AsyncExitStack
from dataclasses import dataclass
from typing import Any

from .._harness import Sample

__all__ = ["KEYS", "PARTITIONS", "Load", "Order", "Publish", "order"]

KEYS = 1000
PARTITIONS = 4
_PATIENCE_S = 120.0


@dataclass(frozen=True)
class Order:
    """An event of about 100 bytes."""

    number: int
    key: str
    note: str


Publish = Callable[[Order], Awaitable[object]]
"""Publishes an event, and returns when it is durable."""


def order(number: int, keys: int = KEYS) -> Order:
    """Return the event with this number."""
    return Order(number, f"key-{number % keys}", "x" * 64)


class Load:
    """Keeps a fixed number of events between `publish` and their handler, so no backlog can grow."""

    def __init__(self, url: str, stack: AsyncExitStack, keys: int = KEYS) -> None:
        self.keys = keys
        self.url = url
        self.stack = stack
        self.published = 0
        self.settled: Callable[[], Awaitable[None]] | None = None
        """Waits for work that a candidate does after its handler has returned. That time counts."""
        self.verified: Callable[[], Awaitable[None]] | None = None
        """Checks the results after a round. That time does not count."""
        self._loop = asyncio.get_running_loop()
        self._waiting: dict[int, asyncio.Future[float]] = {}

    def handled(self, event: Order) -> None:
        """Record that a handler has received `event`. A repetition does not count."""
        if (future := self._waiting.pop(event.number, None)) is not None:
            future.set_result(time.perf_counter())

    def handled_in_thread(self, event: Order) -> None:
        """As `handled`, for handlers that run in another thread."""
        self._loop.call_soon_threadsafe(self.handled, event)

    async def background(self, consumer: Coroutine[Any, Any, None]) -> None:
        """Run `consumer` from now on. If it fails, the benchmark fails."""
        group = await self.stack.enter_async_context(asyncio.TaskGroup())
        self.stack.callback(group.create_task(consumer).cancel)

    async def measure(self, publish: Publish, in_flight: int, seconds: float) -> tuple[Sample, Sample]:
        """Return events a second with their latencies, and microseconds of CPU time for each event."""
        latencies_s: list[float] = []
        began, began_cpu = time.perf_counter(), time.process_time()

        async def one_after_the_other() -> None:
            while (sent := time.perf_counter()) < began + seconds:
                self.published += 1
                handled = self._waiting[self.published] = self._loop.create_future()
                await publish(order(self.published, self.keys))
                latencies_s.append(await handled - sent)

        async with asyncio.timeout(seconds + _PATIENCE_S):
            await asyncio.gather(*(one_after_the_other() for _ in range(in_flight)))
            if self.settled is not None:
                await self.settled()
        took_s, cpu_s, count = time.perf_counter() - began, time.process_time() - began_cpu, len(latencies_s)
        if self.verified is not None:
            await asyncio.wait_for(self.verified(), _PATIENCE_S)
        return Sample.of(count / took_s, latencies_s), Sample(cpu_s / count * 1e6)
