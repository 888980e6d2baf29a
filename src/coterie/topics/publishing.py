"""`Publisher`: what a node does with a topic for whoever publishes and reads."""

from __future__ import annotations

import asyncio
import zlib
from collections.abc import AsyncIterator, Iterable, Iterator, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any, TypeVar

import msgspec

from ..background import Background
from ..errors import Conflict, CoterieError, InvalidArgument, LeaseLost, NotFound
from ..membership import MembershipBlock
from ..ports import Log, Store
from ..ports.log import Record, Stored
from ..ports.store import ABSENT, Check, Commit, Put
from ..runtime import Retention, Runtime, ask
from .events import ID, Event, encode, event_of, number_of
from .external import ExternalLog
from .keys import RELAY, Keys
from .positions import start_of
from .progress import read_cursor
from .subscription import Start, Subscription

if TYPE_CHECKING:
    from .topic import Topic

__all__ = ["IDS_S", "Publication", "Publisher", "relay_question"]

E = TypeVar("E")

IDS_S = 86400.0
"""How long the ids of events are remembered."""
_MOST_TOGETHER = 500
_MOST_BYTES = 800_000
"""How many events, and how many bytes, are appended at once."""
_READ = 500
_HELD = 1000
_LONGEST_S = 10 * 366 * 86400.0


def relay_question(topic: str, partition: int) -> str:
    """Return what a node is asked that there are events to relay."""
    return f"relay {topic}/{partition}"


class Publication(msgspec.Struct, frozen=True):
    """Events that are published together: the subject of the operation `publish`."""

    topic: Topic[Any]
    records: Sequence[Record]
    id: str = ""
    after_s: float = 0.0


class Publisher:
    """Writes events to the partitions of a topic, and reads them."""

    def __init__(self, runtime: Runtime, keys: Keys, topic: Topic[Any]) -> None:
        log = ExternalLog(runtime, keys, topic) if topic.at else runtime.ports.log
        assert log is not None  # noqa: S101 - the block has seen to it
        self.log: Log = log
        self.name: str = f"{runtime.app.name}.{topic.name}"
        """What the Log calls the topic."""
        self._runtime = runtime
        self._topic = topic
        self._keys = keys
        self._store: Store = runtime.ports.store
        self._clock = runtime.ports.clock
        self._entropy = runtime.ports.entropy
        self._ids = Retention(self._store, IDS_S)
        self._background = Background(runtime.ports.entropy.random)

    async def create(self) -> None:
        """Create the topic in the Log, if it is not there."""
        try:
            await self.log.create(self.name, self._topic.partitions)
        except Conflict as error:
            raise InvalidArgument(
                f"{self._topic!r} is declared with {self._topic.partitions} partitions: {error}",
                hint="the number of partitions cannot be changed: declare a new topic",
            ) from error

    async def close(self) -> None:
        """End what was begun in the background."""
        await self._background.stop()

    def partition_of(self, key: str) -> int:
        """Return the partition of a key; without one, any."""
        if isinstance(self.log, ExternalLog):
            return self.log.partition_of(key)
        count = self._topic.partitions
        return zlib.crc32(key.encode()) % count if key else self._entropy.randbelow(count)

    async def publish(
        self, topic: Topic[Any], events: Iterable[Record], *, id_: str = "", after_s: float = 0.0
    ) -> None:
        """Store events, and return when that is done."""
        records = list(events)
        with self._runtime.operations.begin("publish", topic.name, Publication(topic, records, id_, after_s)):
            await self._publish(records, id_, after_s)

    async def _publish(self, events: Sequence[Record], id_: str, after_s: float) -> None:
        if id_ or after_s:
            for event in events:
                await self.publish_once(event, id_=id_, after_s=after_s)
            return
        parts: dict[int, list[Record]] = {}
        for event in events:
            parts.setdefault(self.partition_of(event.key), []).append(event)
        appending = (self._append(partition, records) for partition, records in parts.items())
        await asyncio.gather(*appending)

    async def _append(self, partition: int, records: Sequence[Record]) -> None:
        for part in _parts(records, min(_MOST_TOGETHER, self.log.guarantees.max_append_records)):
            try:
                await self.log.append(self.name, partition, part)
            except NotFound:  # No node has started yet.
                await self.create()
                await self.log.append(self.name, partition, part)

    async def publish_once(self, event: Record, *, id_: str = "", after_s: float = 0.0) -> bool:
        """Publish an event by a commit to the Store, from where a relay takes it to the Log.

        Returns false if one with this id was published within the last day.
        """
        put, partition = self.stage(event, after_s, id_)
        if not id_:
            await self._store.commit(Commit((put,)))
        else:
            known = self._keys.id(self._topic.name, id_)
            while True:
                lease = await self._ids.lease()
                try:
                    await self._store.commit(
                        Commit((put, Put(known, b"", lease)), (), (Check(known, ABSENT),))
                    )
                    break
                except Conflict:
                    return False
                except LeaseLost:
                    self._ids.forget()
        self.wake(partition)
        return True

    def stage(self, event: Record, after_s: float = 0.0, id_: str = "") -> tuple[Put, int]:
        """Return the write that publishes an event, for a commit, and the partition that it is for."""
        if not 0 <= after_s <= _LONGEST_S:
            raise InvalidArgument(f"an event is published after 0 s to 10 years, not {after_s!r} s")
        partition, unique = self.partition_of(event.key), self._entropy.identifier()
        event = Record(event.value, event.key, (*event.headers, (ID, id_ or unique)))
        prefix = (self._keys.later if after_s else self._keys.outbox)(self._topic.name, partition)
        due = self._clock.time() + after_s  # An import keeps only the order of the keys.
        return Put(f"{prefix}{due:017.6f}/{unique}", encode(event)), partition

    def wake(self, partition: int) -> None:
        """Tell the relay of a partition that there are events for it. If that fails, it finds them later."""
        self._background.run(f"waking a relay of {self._topic.name}", lambda: self._wake(partition))

    async def _wake(self, partition: int) -> None:
        with suppress(CoterieError):
            entry = await self._store.get(self._keys.owner(f"{RELAY}/{self._topic.name}", partition))
            owner = "" if entry is None else entry.value.decode()
            members = self._runtime.block(MembershipBlock).members
            address = next((each.address for each in members if each.id == owner), "")
            if address:
                question = relay_question(self._topic.name, partition)
                await ask(self._runtime.channels[address], question, bool, timeout_s=1.0)

    # For readers.

    async def lag(self, subscription: Subscription[Any]) -> int:
        """Return how many events a group has yet to handle, about."""

        async def lag(partition: int) -> int:
            bounds = await self.log.bounds(self.name, partition)
            entry = await self._store.get(self._keys.cursor(subscription.name, partition))
            if entry is None:
                return bounds.next - bounds.first
            cursor = read_cursor(entry.value)
            return max(0, bounds.next - cursor.position) + len(cursor.open)

        return sum(await asyncio.gather(*map(lag, range(self._topic.partitions))))

    async def read(self, topic: Topic[E], start: Start) -> AsyncIterator[Event[E]]:
        """Yield the events of all partitions."""
        await self.create()
        partitions = range(topic.partitions)
        offsets = await asyncio.gather(*(start_of(self.log, self.name, each, start) for each in partitions))
        queue: asyncio.Queue[tuple[int, Stored]] = asyncio.Queue(_HELD)
        following = Background(self._entropy.random)
        for partition, offset in zip(partitions, offsets, strict=True):
            reader = _Reader(self.log, self.name, partition, offset, queue)
            following.run(f"reading partition {partition} of {topic.name}", reader.run)
        try:
            while True:
                partition, stored = await queue.get()
                yield event_of(await topic.decoded(stored.record), topic.name, partition, stored)
        finally:
            await following.stop()


class _Reader:
    """Follows one partition from an offset on."""

    def __init__(
        self, log: Log, name: str, partition: int, offset: int, queue: asyncio.Queue[tuple[int, Stored]]
    ) -> None:
        self._log = log
        self._where = name, partition
        self._offset = offset
        self._queue = queue
        self._number = 0

    async def run(self) -> None:
        while True:
            segment = await self._log.read(*self._where, self._offset, limit=_READ)
            for stored in segment.records:
                number = number_of(stored.record)
                if not number or number > self._number:  # Else it was written twice.
                    await self._queue.put((self._where[1], stored))
                    self._number = number or self._number
                self._offset = stored.offset + 1
            if not segment.records:
                self._offset = max(self._offset, segment.next_offset)
                await self._log.wait(*self._where, self._offset)


def _parts(records: Sequence[Record], most: int) -> Iterator[Sequence[Record]]:
    """Yield records in parts that can be appended at once."""
    part: list[Record] = []
    size = 0
    for record in records:
        if part and (len(part) >= most or size + len(record.value) > _MOST_BYTES):
            yield part
            part, size = [], 0
        part.append(record)
        size += len(record.value)
    if part:
        yield part
