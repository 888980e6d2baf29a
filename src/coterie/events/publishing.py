"""`Publisher`: what a node does with a topic for whoever publishes and reads."""

from __future__ import annotations

import asyncio
import zlib
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from functools import partial
from itertools import islice
from typing import Any, NamedTuple

import msgspec

from ..errors import Conflict, CoterieError, InvalidArgument, LeaseLost, Outcome
from ..kernel import Operations, Retention, Runtime
from ..kernel.commits import EXECUTION_KEYS, fitting
from ..kernel.executions import PLAIN, Step, begin_step
from ..kernel.telemetry import Meter
from ..ports import Entropy, Log, Store
from ..ports.context import CURRENT
from ..ports.external import ExternalTopic
from ..ports.log import Bounds, Record, validate_records
from ..ports.store import ABSENT, Check, Commit, Put
from ..ports.usage import Usage
from ..state.strong.fencing import commit_fenced
from .appending import MAX_APPEND_BYTES, Appender, chunks, size_of
from .definition import TopicDefinition
from .events import with_header
from .external import ExternalLog
from .keys import Keys
from .outbox import Outbox
from .positions import Start, count_events, start_of
from .progress import Cursor, read_cursor
from .reading import Tail

__all__ = ["IDS_S", "Publication", "Publisher"]


IDS_S = 86400.0
"""How long the ids of events are remembered."""
_MAX_CHUNK_BYTES = 4 * 1024 * 1024
"""So much of `publish_many` is in memory at a time."""
_SMALL_BYTES = 16 * 1024


class Publication(msgspec.Struct, frozen=True):
    """Events that are published together: the subject of the operation `publish`."""

    topic: TopicDefinition[Any]
    records: Sequence[Record]
    id: str = ""
    after_s: float = 0.0


class Backlog(NamedTuple):
    """A group's saved cursor in a partition, and about how many events it has yet to handle there."""

    cursor: Cursor
    bounds: Bounds
    lag: int


class Publisher:
    """Writes events to the partitions of a topic, and reads them."""

    def __init__(
        self,
        runtime: Runtime,
        keys: Keys,
        topic: TopicDefinition[Any],
        external: ExternalTopic | None,
        sender: Publisher | None,
    ) -> None:
        log = runtime.ports.log if external is None else ExternalLog(runtime, keys, topic, external)
        assert log is not None  # noqa: S101 - the block has seen to it
        self.log: Log = log
        self.name: str = f"{runtime.app.name}.{topic.name}"
        """What the Log calls the topic."""
        self.tail: Tail[Any] = Tail(topic, log, self.name, self.create, runtime.ports.entropy.random)
        self.sender: Publisher = sender or self
        """Takes what the program publishes. For a topic on a queue, it is one that writes to the queue."""
        self.operations: Operations = runtime.operations
        self.meter: Meter = Meter("topic")
        self._clock = runtime.ports.clock
        self._topic = topic
        self._keys = keys
        self._store: Store = runtime.ports.store
        self.entropy: Entropy = runtime.ports.entropy
        self._ids = Retention(self._store, IDS_S)
        self.outbox: Outbox = Outbox(runtime, keys, topic.name)
        self.wake: Callable[[int], None] = self.outbox.wake
        self._external = log if isinstance(log, ExternalLog) else None
        self._observed = runtime.operations.observed("publish")
        self._appenders: dict[int, Appender] = {}
        self._turn = runtime.ports.entropy.randbelow(topic.partitions)
        self._created = False
        self._mismatch = ""
        """What is wrong with the declared number of partitions, if anything."""

    async def create(self) -> None:
        """Create the topic in the Log, if it is not there."""
        try:
            await self.log.create(self.name, self._topic.partitions)
        except Conflict as error:
            raise self._wrong_partitions(str(error)) from error
        self._created = True

    def expect(self, partitions: int) -> None:
        """Note how many partitions the nodes relay. A transaction cannot wait for the Log to say it."""
        if partitions != self._topic.partitions and self._external is None:
            self._mismatch = f"the nodes use {partitions}"

    def _wrong_partitions(self, reason: str) -> InvalidArgument:
        return InvalidArgument(
            f"{self._topic!r} is declared with {self._topic.partitions} partitions: {reason}",
            hint="the number of partitions cannot be changed: declare a new topic",
        )

    async def close(self) -> None:
        """Stop the work in the background."""
        await asyncio.gather(self.outbox.close(), *(each.close() for each in self._appenders.values()))

    def queues(self) -> Iterable[Usage]:
        """Return how full its queues and pools are."""
        name = self._topic.name
        yield Usage("publisher", name, max((each.load for each in self._appenders.values()), default=0), 1)
        yield Usage("outbox", name, int(self.outbox.full), 1)

    def partition_of(self, key: str) -> int:
        """Return the partition of a key. Events without a key go to each partition in turn."""
        if self._external is not None:
            return self._external.partition_of(key)
        if key:
            return zlib.crc32(key.encode()) % self._topic.partitions
        self._turn = (self._turn + 1) % self._topic.partitions
        return self._turn

    def publish(
        self, record: Record, id_: str = "", after_s: float = 0.0, known_as: object = None
    ) -> Awaitable[object]:
        """Store one event. An execution knows it by `known_as`, since a record may have times and ids."""
        call = CURRENT.get()
        if id_ or after_s or self._observed or call.execution is not None:
            return self._publish((record,), id_, after_s, known_as)
        call.acted = True
        return self._queue(record).stored()

    async def publish_many(self, records: Iterable[Record], events: Iterator[object]) -> None:
        """Store records, a part at a time. An execution knows them by their `events`."""
        if CURRENT.get().execution is None:
            parts = chunks(records, size_of, _MAX_CHUNK_BYTES)
        else:
            parts = chunks(
                records, size_of, MAX_APPEND_BYTES // 2, fitting(self._store, reserve=EXECUTION_KEYS)
            )
        published = False
        try:
            for part in parts:
                await self._publish(part, "", 0.0, list(islice(events, len(part))))
                published = True
        except CoterieError as error:
            error.outcome = Outcome.UNKNOWN if published else error.outcome
            raise

    async def _publish(self, records: Sequence[Record], id_: str, after_s: float, known_as: object) -> None:
        topic = self._topic
        async with begin_step(f"publish {topic.name}", known_as, id_, after_s, keys=topic.encrypt) as step:
            if step.record is not None:
                return
            with self.operations.begin("publish", topic.name, Publication(topic, records, id_, after_s)):
                if id_:
                    await self.publish_once(records[0], id_=id_, after_s=after_s, step=step)
                elif after_s or step is not PLAIN:
                    due = await self.outbox.due(after_s)
                    puts, partitions = zip(*[self.stage(record, due) for record in records], strict=True)
                    await step.commit(Commit(puts), partial(commit_fenced, self._store, fence=None))
                    for partition in set(partitions):
                        self.wake(partition)
                else:
                    CURRENT.get().acted = True
                    await self._append_all(records)

    # Straight to the Log.

    def _queue(self, record: Record) -> Appender:
        if len(record.value) > _SMALL_BYTES:  # Here, or the Log would refuse all events of the same append.
            validate_records((record,), self.log.guarantees)
        partition = self.partition_of(record.key)
        appender = self._appenders.get(partition)
        if appender is None:
            name, most = f"partition {partition} of {self._topic!r}", self.log.guarantees.max_append_records
            appender = self._appenders[partition] = Appender(name, partial(self._append, partition), most)
        appender.add(record)
        return appender

    async def _append_all(self, records: Sequence[Record]) -> None:
        try:
            await asyncio.gather(*[each.stored() for each in dict.fromkeys(map(self._queue, records))])
        except CoterieError as error:
            error.outcome = Outcome.UNKNOWN if len(records) > 1 else error.outcome
            raise

    async def _append(self, partition: int, records: Sequence[Record]) -> None:
        if not self._created:  # This also checks the number of partitions.
            await self.create()
        await self.append(partition, records)

    async def append(self, partition: int, records: Sequence[Record]) -> None:
        """Append records to the Log, and count them for the metrics."""
        time = self._clock.monotonic
        began = time()
        try:
            await self.log.append(self.name, partition, records)
        except CoterieError:
            self.meter.errors += len(records)
            raise
        finally:
            self.meter.count += len(records)
            self.meter.ended(time() - began)

    # Through the outbox.

    def stage(
        self, event: Record, due: float | None = None, id_: str = "", partition: int | None = None
    ) -> tuple[Put, int]:
        """Return the write that publishes an event, and its partition. `wake` that after the commit."""
        if self._mismatch:
            raise self._wrong_partitions(self._mismatch)
        # With room for the headers that it will get: a record that the Log refuses would block the relay.
        validate_records((with_header(event, id_, " " * 64),), self.log.guarantees)
        partition = self.partition_of(event.key) if partition is None else partition
        return self.outbox.put(partition, event, id_, due), partition

    async def publish_once(
        self, event: Record, *, id_: str, after_s: float = 0.0, step: Step = PLAIN
    ) -> bool:
        """Publish an event; return false instead if one with this id was published within the last day."""
        put, partition = self.stage(event, await self.outbox.due(after_s), id_)
        known = self._keys.id(self._topic.name, id_)
        while True:
            commit = Commit((put, Put(known, b"", await self._ids.lease())), (), (Check(known, ABSENT),))
            try:
                await step.commit(commit, partial(commit_fenced, self._store, fence=None))
            except LeaseLost:
                self._ids.forget()
            except Conflict:
                await step.saw(b"")
                return False
            else:
                self.wake(partition)
                return True

    # For readers.

    async def count(self, partition: int, start: int, end: int) -> int:
        """Return about how many events lie between two offsets."""
        return await count_events(self.log, self.name, partition, start, end)

    async def backlog(self, unit: str, partition: int, start: Start = "earliest") -> Backlog:
        """Return what a group has yet to do in a partition. If it has never run, it will begin at `start`."""
        if (entry := await self._store.get(self._keys.cursor(unit, partition))) is not None:
            cursor = read_cursor(entry.value)
        else:
            cursor = Cursor(await start_of(self.log, self.name, partition, start))
        bounds = await self.log.bounds(self.name, partition)
        unread = await self.count(partition, max(cursor.position, bounds.first), bounds.next)
        return Backlog(cursor, bounds, cursor.unfinished + unread)

    async def lag(self, unit: str, start: Start) -> int:
        """Return how many events a group has yet to handle, about."""
        backlog = partial(self.backlog, unit, start=start)
        return sum(each.lag for each in await asyncio.gather(*map(backlog, range(self._topic.partitions))))
