"""`Log` on RabbitMQ: each partition is a stream, with the stream's own offsets and times."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial
from itertools import accumulate, chain, count
from typing import TypeVar

from ...errors import Conflict, NotFound, Outcome, TooLarge, Unavailable, Unsupported
from ...ports.background import backoff_s
from ...ports.entropy import Entropy
from ...ports.log import (
    Bounds,
    LogGuarantees,
    Record,
    Segment,
    clamp_offset,
    no_partition,
    validate_limit,
    validate_partition,
    validate_records,
    validate_topic,
)
from ...ports.usage import Usage
from ..common.batching import Batcher
from .brokers import Brokers
from .catalog import Catalog
from .config import RabbitConfig
from .guarantees import GUARANTEES
from .protocol import FRAME_BYTES, message
from .stream import Stream

__all__ = ["RabbitLog"]

T = TypeVar("T")

_MAX_BATCH_BYTES = FRAME_BYTES - 1024
_MAX_BATCH_RECORDS = 1000
_SEGMENT_BYTES = 20_000_000
"""The broker deletes whole segments only. Its default of 500 MB would keep old records for much longer."""
_PROBE_S = 5.0
"""How often a waiting reader checks that its broker still answers."""


class RabbitLog:
    """An `ExpiringLog`: the brokers delete old records."""

    def __init__(self, config: RabbitConfig, entropy: Entropy) -> None:
        self.brokers: Brokers = Brokers(config)
        self._config = config
        self._entropy = entropy
        self._catalog = Catalog(self.brokers, config.prefix, entropy)
        self._loop = asyncio.get_running_loop()
        self._appends: dict[tuple[str, int], Batcher[list[bytes], int]] = {}

    def queues(self) -> Iterable[Usage]:
        """Return how full its queues and pools are."""
        return [each.usage("rabbitmq appends") for each in self._appends.values()]

    @property
    def guarantees(self) -> LogGuarantees:
        return GUARANTEES

    async def create(self, topic: str, partitions: int, retention_s: float | None = None) -> None:
        validate_topic(topic, partitions, GUARANTEES)
        wanted_s = None if retention_s is None else math.ceil(retention_s)
        entry = await self._retry(partial(self._catalog.add, topic, partitions, wanted_s))
        if entry.partitions != partitions:
            raise Conflict(f"the topic {topic!r} has {entry.partitions} partitions, not {partitions}")
        arguments = {"queue-leader-locator": "balanced", "stream-max-segment-size-bytes": str(_SEGMENT_BYTES)}
        if entry.retention_s is not None:
            if wanted_s is not None and wanted_s > entry.retention_s:
                raise Unsupported(
                    f"the topic {topic!r} needs to keep events for {wanted_s} s, but RabbitMQ deletes them "
                    f"after {entry.retention_s} s",
                    hint="the retention of a stream is fixed when it is created: declare a new topic",
                )
            arguments["max-age"] = f"{entry.retention_s}s"
        # Also if the topic was known: the client that added it may have died before this step.
        for partition in range(partitions):
            await self._retry(partial(self.brokers.create, entry.stream(partition), arguments))

    async def topics(self) -> dict[str, int]:
        return {name: entry.partitions for name, entry in (await self._retry(self._catalog.read)).items()}

    async def append(self, topic: str, partition: int, records: Sequence[Record]) -> int:
        validate_records(records, GUARANTEES)
        validate_partition(topic, partition)
        messages = [message(record) for record in records]
        size = sum(map(len, messages)) + 4 * len(messages)
        if size > _MAX_BATCH_BYTES:
            raise TooLarge(f"{size} bytes in one append; the limit is {_MAX_BATCH_BYTES}")
        if (topic, partition) not in self._appends:
            send = partial(self._append, topic, partition)
            self._appends[topic, partition] = Batcher(send, self._config, max_batch=_MAX_BATCH_RECORDS)
        weight = max(size / _MAX_BATCH_BYTES, len(messages) / _MAX_BATCH_RECORDS)
        return await self._appends[topic, partition].ask(messages, weight)

    async def _append(
        self, topic: str, partition: int, appends: list[list[bytes]], deadline: float
    ) -> list[int]:
        """Store appends as one sub-batch, and return the offset of the last record of each."""
        messages, id_ = list(chain.from_iterable(appends)), self._entropy.identifier().encode()
        attempt = partial(self._on_stream, topic, partition, lambda stream: stream.append(messages, id_))
        first = await self._retry(attempt, deadline)
        return [first + end - 1 for end in accumulate(map(len, appends))]

    async def read(self, topic: str, partition: int, offset: int, *, limit: int = 1000) -> Segment:
        validate_limit(limit)
        start = clamp_offset(offset)
        records = await self._ask(topic, partition, lambda stream: stream.read(start, limit))
        return Segment(records, records[-1].offset + 1 if records else start)

    async def wait(self, topic: str, partition: int, offset: int) -> None:
        start = clamp_offset(offset)
        while not await self._ask(topic, partition, lambda stream: stream.wait(start, _PROBE_S)):
            pass

    async def bounds(self, topic: str, partition: int) -> Bounds:
        async def bounds(stream: Stream) -> Bounds:
            # A deposed leader would report an old end, and groups would conclude that records were lost.
            if await self.brokers.leader(stream.name) != stream.address:
                stream.close("no longer leads the stream")
            oldest = await stream.read(0, 1)
            return Bounds(oldest[0].offset if oldest else stream.end, stream.end)

        return await self._ask(topic, partition, bounds)

    async def trim(self, topic: str, partition: int, before: int) -> None:
        bounds = await self.bounds(topic, partition)
        if min(clamp_offset(before), bounds.next) > bounds.first:
            raise Unsupported(
                f"RabbitMQ cannot delete single records of the topic {topic!r}",
                hint="they expire by age; to start afresh, use another prefix in the URL",
            )

    async def delete(self, topic: str) -> None:
        validate_partition(topic, 0)
        entry = (await self._retry(self._catalog.read)).get(topic)
        if entry is not None:
            for partition in range(entry.partitions):
                await self._retry(partial(self.brokers.delete, entry.stream(partition)))
            await self._retry(partial(self._catalog.remove, entry))

    async def close(self) -> None:
        await self.brokers.close()
        for appends in tuple(self._appends.values()):
            await appends.close()

    async def _ask(self, topic: str, partition: int, ask: Callable[[Stream], Awaitable[T]]) -> T:
        validate_partition(topic, partition)
        return await self._retry(partial(self._on_stream, topic, partition, ask))

    async def _on_stream(self, topic: str, partition: int, ask: Callable[[Stream], Awaitable[T]]) -> T:
        """Call `ask` with the stream of a partition. Reads the catalog only if what it knew is outdated."""
        for fresh in (False, True):
            entry = (await self._catalog.read() if fresh else self._catalog.known).get(topic)
            if entry is not None and partition < entry.partitions:
                with suppress(NotFound):
                    return await ask(await self.brokers.stream(entry.stream(partition)))
            elif fresh and entry is not None:
                raise no_partition(topic, partition, entry.partitions)
        raise no_partition(topic, partition, 0)

    async def _retry(self, attempt: Callable[[], Awaitable[T]], deadline: float | None = None) -> T:
        """Repeat `attempt` while it fails without an effect, as it does during an election."""
        deadline = deadline or self._loop.time() + self._config.operation_timeout_s
        failures = count()
        while True:
            try:
                return await attempt()
            except Unavailable as error:
                if (
                    error.outcome is not Outcome.NOT_APPLIED
                    or self.brokers.closed
                    or self._loop.time() > deadline
                ):
                    raise
            await asyncio.sleep(backoff_s(next(failures), first_s=0.02, longest_s=0.5))
