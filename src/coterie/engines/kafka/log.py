"""`Log` on Kafka: its topics, partitions, records and offsets are those of Kafka."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable, Iterable, Sequence
from itertools import accumulate, chain
from typing import NamedTuple, TypeVar

from coterie._core.engines.common.batching import Batcher
from coterie._core.engines.common.log import BaseLog
from coterie._core.ports.usage import Usage, queues_of
from coterie.engines.api import (
    Bounds,
    LogGuarantees,
    Record,
    Segment,
    clamp_offset,
    no_partition,
    validate_limit,
    validate_partition,
    validate_records,
)
from coterie.errors import Outcome, TooLarge, Unavailable

from .clients import MAX_BATCH_BYTES, KafkaAppender, KafkaReader, Place
from .config import KafkaConfig
from .pool import ClientPool
from .prefetch import Prefetcher, PrefetchWindow
from .topics import Description, TopicAdmin, kafka_name

__all__ = ["KafkaLog"]

T = TypeVar("T")

_MAX_CLIENTS = 8
_MAX_BATCH_RECORDS = 10_000
_RECORD_BYTES, _HEADER_BYTES = 64, 4
"""Roughly what Kafka adds to each."""
_EXTERNAL_BATCH_BYTES = 1024 * 1024
"""What a topic accepts by default."""
_ANSWER_S = 1.0
"""How long the first attempt of a read may take. Each further one may take this much longer."""
_LEASE_S = 0.5
"""How long a client serves prefetched records before it asks whether they were trimmed or deleted.

`trim` and `delete` wait this long before they return. After that, no client serves what they have removed.
"""
_LINGER_S = 0.02
"""How long a reader that has caught up waits for records before it asks the broker whether there are none."""
_POLL_S, _MAX_POLL_S = 3.0, 24.0
"""How long a waiter trusts the prefetcher before it asks the broker: at first, and when all is quiet."""
_PAUSE_S = 0.05


class _PartitionFacts(NamedTuple):
    """What a client may assume of a partition until the event loop's time `until`."""

    until: float = -math.inf
    first: int = 0
    topic_id: str = ""


class KafkaLog(BaseLog):
    """Reads and appends with clients of librdkafka, in threads."""

    def __init__(self, config: KafkaConfig, topics: TopicAdmin, guarantees: LogGuarantees) -> None:
        super().__init__(guarantees)
        self._config = config
        self._topics = topics
        self._loop = asyncio.get_running_loop()
        self._known: dict[str, int] = {}
        """The partitions of topics that this client has seen. Some may have been deleted since."""
        limits = {"most": _MAX_CLIENTS, "max_waiting": config.max_waiting}
        self.appenders: ClientPool[KafkaAppender] = ClientPool(lambda: KafkaAppender(config), **limits)
        self.readers: ClientPool[KafkaReader] = ClientPool(lambda: KafkaReader(config), **limits)
        self._appends: dict[Place, Batcher[Sequence[Record], int]] = {}
        self._prefetcher = Prefetcher(config)
        self._leases: dict[Place, _PartitionFacts] = {}
        self._batch_bytes = _EXTERNAL_BATCH_BYTES if config.external else MAX_BATCH_BYTES

    def queues(self) -> Iterable[Usage]:
        """Return how full its queues and pools are."""
        yield from queues_of(self.appenders, self.readers)
        yield from (each.usage("kafka appends") for each in self._appends.values())

    async def _create(self, topic: str, partitions: int) -> int:
        self._known[topic] = await self._topics.create(self._name(topic), partitions)
        return self._known[topic]

    async def topics(self) -> dict[str, int]:
        self._check()
        return await self._topics.list()

    async def append(self, topic: str, partition: int, records: Sequence[Record]) -> int:
        validate_records(records, self.guarantees)
        size = sum(map(_size, records))
        if size > MAX_BATCH_BYTES:
            raise TooLarge(f"{size} bytes in one append; the limit is {MAX_BATCH_BYTES}")
        place = await self._place(topic, partition)
        if place not in self._appends:
            self._appends[place] = Batcher(
                lambda appends, deadline: self._append(topic, partition, appends, deadline),
                self._config,
                max_batch=_MAX_BATCH_RECORDS,
            )
        weight = max(size / self._batch_bytes, len(records) / _MAX_BATCH_RECORDS)
        return await self._appends[place].ask(records, weight)

    async def _append(
        self, topic: str, partition: int, appends: list[Sequence[Record]], deadline: float
    ) -> list[int]:
        """Store appends as one batch, and return the offset of the last record of each."""
        records = list(chain.from_iterable(appends))

        async def append(place: Place, _: float) -> int:
            left_s = deadline - self._loop.time()
            return await self.appenders.run(lambda appender: appender.append(place, records, left_s))

        first = await self._ask(topic, partition, append)
        return [first + end - 1 for end in accumulate(map(len, appends))]

    async def read(self, topic: str, partition: int, offset: int, *, limit: int = 1000) -> Segment:
        validate_limit(limit)
        offset, place = clamp_offset(offset), await self._place(topic, partition)
        offset = max(offset, await self._first(topic, place))
        if window := await self._prefetched(place, offset, _LINGER_S):
            return window.read(offset, limit)

        async def read(place: Place, timeout_s: float) -> Segment:
            bounds = await self.readers.run(lambda reader: reader.bounds(place, timeout_s))
            start = max(offset, bounds.first)
            if start >= bounds.next:
                return Segment((), start)
            if 1 < limit < bounds.next - start and not self._closed:  # The reader will be back for more.
                self._prefetcher.follow(place, start)
            if window := await self._prefetched(place, start, timeout_s):
                return window.read(start, limit)
            if self._prefetcher.find(place, start):  # Its consumer is stuck.
                self._prefetcher.forget(place)
            return await self.readers.run(lambda reader: reader.read(place, start, limit, timeout_s))

        return await self._ask(topic, partition, read)

    async def wait(self, topic: str, partition: int, offset: int) -> None:
        offset, began = clamp_offset(offset), self._loop.time()
        while True:
            place = await self._place(topic, partition)
            offset = max(offset, await self._first(topic, place))
            pause_s = min(max(_POLL_S, self._loop.time() - began), _MAX_POLL_S)
            if await self._prefetched(place, offset, pause_s):
                return
            bounds = await self.bounds(topic, partition)
            offset = max(offset, bounds.first)
            if offset < bounds.next:
                return
            self._check()
            if offset > bounds.next or not self._prefetcher.follow(place, offset):
                await asyncio.sleep(_PAUSE_S)

    async def _prefetched(self, place: Place, offset: int, timeout_s: float) -> PrefetchWindow | None:
        """Return a window that extends beyond `offset`. Wait up to `timeout_s` for one that ends there."""
        if window := self._prefetcher.find(place, offset):
            await window.wait(offset, timeout_s)
        return window if window and window.start <= offset < window.end else None

    async def _first(self, topic: str, place: Place) -> int:
        """Return where a partition began at most `_LEASE_S` ago. Forget the records of a deleted topic."""
        lease, now = self._leases.get(place, _PartitionFacts()), self._loop.time()
        if now < lease.until:
            return lease.first
        found = await self._ask(topic, place[1], lambda _, within_s: self._describe(topic, within_s))
        if found.id != lease.topic_id:
            self._prefetcher.forget(place)
        first = (await self.bounds(topic, place[1])).first
        self._leases[place] = _PartitionFacts(now + _LEASE_S, first, found.id)
        return first

    async def bounds(self, topic: str, partition: int) -> Bounds:
        return await self._ask(
            topic,
            partition,
            lambda place, timeout_s: self.readers.run(lambda reader: reader.bounds(place, timeout_s)),
        )

    async def trim(self, topic: str, partition: int, before: int) -> None:
        bounds = await self.bounds(topic, partition)
        before = min(clamp_offset(before), bounds.next)
        if before > bounds.first:
            await self._ask(topic, partition, lambda place, _: self._topics.trim(place, before))
        await self._outlast_leases()

    async def delete(self, topic: str) -> None:
        self._check()
        validate_partition(topic, 0)
        self._known.pop(topic, None)
        await self._topics.delete(self._name(topic))
        await self._outlast_leases()

    async def _outlast_leases(self) -> None:
        await asyncio.sleep(1.1 * _LEASE_S)  # The clocks of other clients may run a little slower.

    async def close(self) -> None:
        self._closed = True
        for appends in self._appends.values():
            await appends.close()
        await self._prefetcher.close()
        await self.appenders.close()
        await self.readers.close()

    def _name(self, topic: str) -> str:
        return topic if self._config.external else kafka_name(self._config.prefix, topic)

    async def _describe(self, topic: str, timeout_s: float) -> Description:
        found = await self._topics.describe(self._name(topic), timeout_s)
        self._known[topic] = found.partitions
        return found

    async def _place(self, topic: str, partition: int) -> Place:
        """Return a partition as Kafka calls it. Raises `NotFound` if there is none, as far as is known."""
        return await self._ask(topic, partition, _itself)

    async def _ask(self, topic: str, partition: int, ask: Callable[[Place, float], Awaitable[T]]) -> T:
        """Call `ask(place, timeout_s)` until it succeeds, or may have had an effect.

        A broker may not know a new topic yet, and the client may not know that a partition has moved.
        """
        validate_partition(topic, partition)
        until, timeout_s = self._loop.time() + self._config.operation_timeout_s, _ANSWER_S
        while True:
            self._check()
            try:
                if timeout_s > _ANSWER_S or partition >= self._known.get(topic, 0):
                    await self._describe(topic, timeout_s)
                if partition >= self._known[topic]:
                    raise no_partition(topic, partition, self._known.pop(topic))
                return await ask((self._name(topic), partition), timeout_s)
            except Unavailable as error:
                if error.outcome is not Outcome.NOT_APPLIED or self._loop.time() > until:
                    raise
            timeout_s = min(timeout_s + _ANSWER_S, 5 * _ANSWER_S)
            await asyncio.sleep(_PAUSE_S)


async def _itself(place: Place, _: float) -> Place:
    return place


def _size(record: Record) -> int:
    """Return how many bytes a record takes in Kafka, about."""
    size = len(record.value) + len(record.key.encode()) + _RECORD_BYTES
    for name, text in record.headers:
        size += len(name.encode()) + len(text.encode()) + _HEADER_BYTES
    return size
