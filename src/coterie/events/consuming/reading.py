"""Reading a topic without a group: `topic.read()`, `coterie topics tail`, and Spark.

All readers of a topic in one process share a `Tail`, which follows each partition once and caches its newest
records. A reader is only a position in each partition. It has no queue: one that falls behind the cache reads
from the Log at its own pace, and delays nobody else.
"""

import asyncio
import logging
from bisect import bisect_left
from collections import deque
from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import NamedTuple, Protocol

from coterie._core.concurrency.background import Background
from coterie._core.effects.outages import OUTAGES
from coterie._core.ports.log import Log, Segment, Stored
from coterie.errors import InvalidArgument

from ..definition import TopicDefinition
from ..events import ONLY, Event, event_of, header, number_of
from ..formats.base import when_ready
from ..publishing.appending import size_of
from ..publishing.routing import Routing, Split
from ..storage.positions import Mark, Start, mark_before, replaced_from, start_of

_log = logging.getLogger("coterie.topics")
_PAGE = 200
_PAGE_BYTES = 256 * 1024
"""The limits, in records and approximate bytes, of one read and of each partition's cache."""
_RETRY_S = 0.5
_GROW_S = 2.0
_VERIFY_S = 5.0
"""How often an idle partition is checked for having been recreated or restored from a backup."""


class Position(NamedTuple):
    """Where a reader is in one partition."""

    offset: int
    """The next offset to read."""
    number: int = 0
    """The highest outbox sequence number seen. A record with a number up to this is a duplicate."""

    def repeats(self, stored: Stored) -> bool:
        """Return whether the reader has seen this event before, at another offset."""
        return 0 < number_of(stored.record) <= self.number

    def after(self, stored: Stored) -> Position:
        """Return the reader's position after it has read `stored`."""
        return Position(stored.offset + 1, max(self.number, number_of(stored.record)))


class Gap(NamedTuple):
    """A notice to a reader that some events of a partition were skipped or lost, and why."""

    partition: int
    reason: str


class _Cache:
    """All records of a partition from the offset `first` up to `end`."""

    def __init__(self, end: int, topic_id: str) -> None:
        self.topic_id = topic_id
        self.first = self.end = end
        self.records: list[Stored] = []
        self.marks: tuple[Mark, ...] = ()
        """The fingerprint of a record before `end`, to detect that the partition was replaced."""

    def add(self, segment: Segment, keep: int) -> None:
        self.records += segment.records
        if segment.records and not self.topic_id:
            self.marks = (Mark.of(segment.records[-1]),)
        self.end = max(self.end, segment.next_offset)
        if len(self.records) > keep:
            self.first = self.records[-keep - 1].offset + 1
            del self.records[:-keep]


class TailSource(Protocol):
    """The part of a topic's `Publisher` that a `Tail` uses to read from the Log."""

    log: Log
    name: str
    routing: Routing

    @property
    def topic_id(self) -> str: ...

    async def create(self) -> None: ...

    async def parent_of(self, partition: int) -> Split | None: ...


class Tail[E]:
    """Follows a topic's partitions and caches their newest records, for all readers in this process."""

    def __init__(self, topic: TopicDefinition[E], source: TailSource, random: Callable[[], float]) -> None:
        self.topic: TopicDefinition[E] = topic
        self.caches: list[_Cache] = []
        self.parents: dict[int, Split | None] = {}
        """Where each partition was split from its parent, or None for an original partition."""
        self._source = source
        self._log = source.log
        self._name = source.name
        self._readers: list[Reader[E]] = []
        self._largest = 1
        """The size of the largest recent record, which limits the page size. It is halved on each read."""
        self._background = Background(random)

    async def positions(self, start: Start) -> list[Position]:
        """Resolve `start` to a position in each partition."""
        await self._source.create()
        find = partial(start_of, self._log, self._name, start=start)
        return [Position(each) for each in await asyncio.gather(*map(find, range(self.topic.partitions)))]

    @asynccontextmanager
    async def reader(
        self, start: Start | list[Position], key: str | None = None
    ) -> AsyncGenerator[Reader[E]]:
        """Read from `start`, or resume at the `positions` of an earlier reader. `key` selects one key."""
        positions = start if isinstance(start, list) else await self.positions(start)
        ends = positions if start == "latest" else await self.positions("latest")
        await self._find_parents(len(ends))
        for partition, (cache, end) in enumerate(zip(self.caches, ends, strict=False)):
            if end.offset < cache.end:
                await self._verify(partition, cache)
        if not self.caches:
            self._background.every(f"looking for new partitions of {self.topic.name}", _GROW_S, self._grow)
        for end in ends[len(self.caches) :]:
            self._add_partition(end.offset)
        reader = Reader(self, positions, ends, key)
        self._readers.append(reader)
        try:
            yield reader
        finally:
            self._readers.remove(reader)
            if not self._readers:
                self.caches = []
                await self.close()

    async def _verify(self, partition: int, cache: _Cache) -> None:
        """If a partition was recreated or restored, reset its cache and rewind the readers."""
        new = await replaced_from(self._log, self._name, partition, cache.marks)
        if cache.topic_id != self._source.topic_id:
            new = 0
        if new is not None and cache in self.caches:  # Otherwise another task was first.
            self._rewind(partition, new)

    def _rewind(self, partition: int, offset: int) -> None:
        self.caches[partition] = _Cache(offset, self._source.topic_id)
        for child, split in self.parents.items():
            if split is not None and split.parent == partition:
                self.parents[child] = Split(partition, min(split.offset, offset))
        for reader in self._readers:
            reader.rewind(partition, offset)

    def _add_partition(self, offset: int) -> None:
        partition = len(self.caches)
        self.caches.append(_Cache(offset, self._source.topic_id))
        follow = partial(self._follow, partition)
        self._background.run(f"reading partition {partition} of {self.topic.name}", follow)

    async def _find_parents(self, partitions: int) -> None:
        for partition in range(len(self.parents), partitions):
            self.parents[partition] = await self._source.parent_of(partition)

    async def _grow(self) -> None:
        """Follow the partitions that have been added."""
        count = (await self._source.routing.current()).partitions
        await self._find_parents(count)
        if any(len(reader.positions) < count for reader in self._readers):
            starts = (await self.positions("earliest"))[:count]
            for start in starts[len(self.caches) :]:
                self._add_partition(start.offset)
            for reader in self._readers:
                reader.positions += starts[len(reader.positions) :]
                reader.changed.set()

    async def events(self, start: Start) -> AsyncGenerator[Event[E]]:
        """Yield the events from `start` on, and log the gaps."""
        async with self.reader(start) as reader:
            while (found := await reader.next()) is not None:
                if isinstance(found, Gap):
                    _log.warning("a reader of %r missed events of partition %d: %s", self.topic, *found)
                else:
                    yield found

    async def close(self) -> None:
        """Stop following the partitions."""
        await self._background.stop()

    async def page(self, partition: int, offset: int) -> tuple[Segment, int]:
        """Return the records from `offset` on, from the cache if possible.

        The second result is the partition's first offset if retention has deleted `offset`, and otherwise 0.
        """
        cache = self.caches[partition]
        if offset >= cache.first:
            index = bisect_left(cache.records, offset, key=lambda each: each.offset)
            return Segment(tuple(cache.records[index:]), cache.end), 0
        return await self._read(partition, offset)

    async def _follow(self, partition: int) -> None:
        while True:
            cache = self.caches[partition]
            # If no record is before the end, none may ever be.
            if cache.end and not cache.marks and not cache.topic_id:
                marks = await mark_before(self._log, self._name, partition, cache.end)
                cache.marks = marks or (Mark(cache.end - 1, 0.0, 0),)
            segment, first = await self._read(partition, cache.end)
            if first:
                cache.first = first
                cache.end = first
                cache.records = []
            cache.add(segment, self._page_size)
            for reader in self._readers:
                reader.changed.set()
            with suppress(TimeoutError):
                async with asyncio.timeout(_VERIFY_S):
                    await self._log.wait(self._name, partition, self.caches[partition].end)

    async def _read(self, partition: int, offset: int) -> tuple[Segment, int]:
        segment = await self._log.read(self._name, partition, offset, limit=self._page_size)
        await self._verify(partition, self.caches[partition])
        self._largest = max([1 + self._largest // 2, *(size_of(each.record) for each in segment.records)])
        if segment.records and segment.records[0].offset == offset:
            return segment, 0
        # Offsets can also have gaps without a loss.
        bounds = await self._log.bounds(self._name, partition)
        if self._source.topic_id and bounds.next < offset:  # The broker has lost its last records.
            self._rewind(partition, bounds.next)
        return segment, bounds.first if bounds.first > offset else 0

    @property
    def _page_size(self) -> int:
        return max(1, min(_PAGE, _PAGE_BYTES // self._largest))


class Reader[E]:
    """Returns each event of a topic once, those of one partition in order."""

    def __init__(
        self, tail: Tail[E], positions: Sequence[Position], ends: Sequence[Position], key: str | None
    ) -> None:
        self.positions: list[Position] = [*positions, *[Position(0)] * (len(ends) - len(positions))]
        """The next position to read in each partition. A partition that was added later starts at 0."""
        self.changed: asyncio.Event = asyncio.Event()
        """Set while there may be something to read."""
        self.changed.set()
        self._tail = tail
        self._key = key
        self._partition = -1
        self._page: deque[Stored] = deque()
        self._page_end = 0
        self._empty_until: dict[int, int] = {}
        """By partition, an offset up to which a read found no records, so that it is not read again."""
        self._replaced = {
            at: end.offset for at, end in enumerate(ends) if self.positions[at].offset > end.offset
        }
        """For each partition that was recreated or restored, the offset of its first new event."""

    def rewind(self, partition: int, offset: int) -> None:
        """Record that a partition's events were replaced from `offset` on. `next` then returns a `Gap`."""
        self._replaced[partition] = min(offset, self._replaced.get(partition, offset))
        self.changed.set()

    async def next(self, *, wait: bool = True) -> Event[E] | Gap | None:
        """Return the next event, however long that takes. Cancelling the call loses nothing.

        Without `wait`, it returns None at the end of the topic, and raises the errors of an outage.
        """
        while wait or self.changed.is_set():
            await self.changed.wait()
            if self._replaced:
                partition, offset = self._replaced.popitem()
                self.positions[partition] = min(self.positions[partition], Position(offset))
                self._page.clear()
                self._empty_until.clear()
                return Gap(
                    partition,
                    "the partition no longer has this offset, perhaps because an older backup was restored",
                )
            try:
                if self._page:
                    found = await self._take()
                else:
                    found = await self._fetch()
            except OUTAGES as error:
                if not wait:
                    raise
                _log.warning("reading %r failed; retrying in %g s: %s", self._tail.topic, _RETRY_S, error)
                await asyncio.sleep(_RETRY_S)
            else:
                if found is not None:
                    return found
        return None

    async def _take(self) -> Event[E] | Gap | None:
        """Consume the page's first record, and return its event, or None if this reader filters it out."""
        topic = self._tail.topic
        partition = self._partition
        stored = self._page[0]
        position = self.positions[partition]
        record = stored.record
        found: Event[E] | Gap | None = None
        is_wanted = (
            self._key in {None, record.key} and not position.repeats(stored) and not header(record, ONLY)
        )
        if is_wanted and not await when_ready(topic._unlisted_type, record):
            try:
                found = event_of(
                    await topic._decoded(record), topic.name, partition, stored, hook=topic._payload_hook
                )
            except InvalidArgument as error:
                found = Gap(partition, f"the event at offset {stored.offset} is unreadable: {error.message}")
        after = position.after(self._page.popleft())
        # Skip unused offsets too, or they could later be mistaken for events that retention has deleted.
        next_offset = self._page[0].offset if self._page else self._page_end
        self.positions[partition] = Position(next_offset, after.number)
        return found

    def _has_read_parents(self, partition: int) -> bool:
        """Return whether the partitions that `partition` was split from have been read up to the split."""
        split = self._tail.parents[partition]
        if split is None:
            return True
        parent, offset = split
        read = max(self.positions[parent].offset, self._empty_until.get(parent, 0))
        return read >= offset and self._has_read_parents(parent)

    async def _fetch(self) -> Gap | None:
        """Get a page from the next partition that has unread records."""
        await asyncio.sleep(0)  # Some engines answer without waiting. A long backlog must not block the loop.
        for _ in self.positions:
            partition = self._partition = (self._partition + 1) % len(self.positions)
            offset, number = self.positions[partition]
            end = self._tail.caches[partition].end
            if max(offset, self._empty_until.get(partition, 0)) < end and self._has_read_parents(partition):
                segment, first = await self._tail.page(partition, offset)
                if self._replaced:
                    return None
                if first:
                    self.positions[partition] = Position(first, number)
                    return Gap(partition, f"retention has deleted the offsets {offset} to {first - 1}")
                self._page = deque(segment.records)
                self._page_end = segment.next_offset
                if not segment.records:
                    self.positions[partition] = Position(max(offset, segment.next_offset), number)
                if segment.next_offset <= offset:
                    self._empty_until[partition] = end
                return None
        if not self._replaced:
            self.changed.clear()
        return None
