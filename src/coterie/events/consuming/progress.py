"""Tracks a consumer group's progress in one partition, and which events can be handled next. No I/O.

An event is *open* from when it is read until it is done. Open events with the same key form a queue, and are
handled in order. Different queues may overtake each other.

If the first event of a queue is stuck and memory runs short, the key is *parked*: its later events are
dropped from memory, to be read from the Log again. So a stuck key costs a few bytes, however many events it
has.

A handler's journal is valid only for the same input, so an `EventBatch` stays together after an effect.

An event with a negative offset is not in the cursor: see `replays` and `skips`.
"""

from collections import Counter, deque
from collections.abc import Callable, Iterable, Mapping, Set
from operator import attrgetter
from typing import Literal

import msgspec
from msgspec.structs import replace

from coterie._core.codec.records import record_decoder
from coterie._core.effects.stalls import Stall
from coterie._core.effects.supervisor import Again
from coterie._core.ports.log import Segment, Stored

from ..events import is_for_group, journal_of, number_of
from ..publishing.appending import size_of
from ..storage.positions import Mark
from .reading import Position
from .skips import Skips

Order = Literal["none", "key", "partition"]
"""The scope within which a consumer handles events in order: none, each key, or the whole partition."""

MAX_EVENTS = 2000
MAX_BYTES = 8 * 1024 * 1024
"""A consumer stops reading ahead when it holds `MAX_EVENTS` events or `MAX_BYTES` bytes in memory."""
_MAX_PARKED = 500
_MAX_PARKED_KEY = 256
"""Limits on the number and length of the stuck keys in a cursor, so that it fits in one Store entry."""


class ParkedKey(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A stuck key's events that were dropped from memory and must be reread: about `count`, from `offset`."""

    offset: int
    count: int
    number: int
    """When the key's events are reread, those with an outbox sequence number up to this are duplicates."""


class Cursor(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True, gc=False):
    """A consumer group's saved progress in a partition.

    All events below `position` are done, except the offsets in `open` and the events of the `parked` keys.
    """

    position: int
    open: tuple[int, ...] = ()
    number: int = 0
    """The highest outbox sequence number before `position`. It is used to skip duplicate events."""
    parked: Mapping[str, ParkedKey] = {}
    rewound: int | None = None
    """The offset to which an operator rewound the group. Reset once a consumer has cleared the journal."""
    retrying: int = 0
    """How many unfinished events have failed, or wait behind one that has."""
    deaths: tuple[int, int] = (0, 0)
    """Detects crash loops: how many owners in a row died without progress, and the offset they were at."""
    batches: tuple[tuple[int, ...], ...] = ()
    """The offsets of each batch that must be retried as a whole, because it may have had an effect."""
    waiting: int = 0
    """Unused. Stored cursors have a value at this place."""
    has_run: bool = False
    """Whether a consumer has started here, with no key still waiting for events in the parent partition."""
    marks: tuple[Mark, ...] = ()
    """Fingerprints of records that were read, to detect that the partition was recreated or restored."""
    topic_id: str | None = None
    """The id of the external topic with these offsets, or "" for the app's own Log. None in older cursors."""
    stall: Stall | None = None
    """What the event that has waited longest without using attempts is waiting for."""

    @property
    def committed(self) -> int:
        """The end of the contiguous prefix: all events below this offset are done."""
        return min((self.position, *self.open[:1], *(each.offset for each in self.parked.values())))

    def below(self, end: int) -> Cursor:
        """Return a copy of this cursor in which all events from the offset `end` on are unread."""
        still_open = tuple(offset for offset in self.open if offset < end)
        parked = {key: rest for key, rest in self.parked.items() if rest.offset < end}
        batches = tuple(offsets for offsets in self.batches if offsets[-1] < end)
        return Cursor(
            min(self.position, end), still_open, self.number, parked, batches=batches, topic_id=self.topic_id
        )

    def moved_to(self, offset: int) -> Cursor:
        """Return this cursor after another program has moved its group to `offset`.

        After a move back, all events from there on are handled again. After a move forward, the later events
        that are done stay done.
        """
        if offset < self.committed:
            rewound = offset if self.rewound is None else min(offset, self.rewound)
            return Cursor(offset, rewound=rewound, topic_id=self.topic_id)
        if offset >= self.position:
            return Cursor(offset, number=self.number, rewound=self.rewound, topic_id=self.topic_id)
        parked = {key: replace(each, offset=max(each.offset, offset)) for key, each in self.parked.items()}
        return replace(self, open=tuple(each for each in self.open if each >= offset), parked=parked)

    @property
    def unfinished(self) -> int:
        """About how many events below `position` are not done."""
        return len(self.open) + sum(each.count for each in self.parked.values())


read_cursor: Callable[[bytes], Cursor] = record_decoder(Cursor, "the progress of a group")


class KeyQueue(msgspec.Struct, eq=False):
    """The unfinished events of one key, in order. An event that needs no order gets its own queue."""

    key: str | int
    events: list[Stored]
    busy: bool = True
    """Whether the queue is in `GroupProgress.ready`, is being handled, or waits for a retry."""
    staged: int = 0
    """How many events at the front of the queue were handled, and are waiting for a group commit."""
    alone: int = 0
    """How many events at the front of the queue must not join a new batch or a group commit."""
    failures: int = 0
    """How many attempts at the first event have failed."""
    after: Again | None = None
    """The retry decision after the last failed attempt at the queue's first event."""
    stall: Stall | None = None
    """What the first event waits for, if that uses no attempts."""
    batch: EventBatch | None = None
    """The indivisible batch that the queue's first events belong to, if any."""


class EventBatch(msgspec.Struct, eq=False):
    """A batch of events that must be retried as a whole, because its handler may have had an effect."""

    offsets: tuple[int, ...]
    queues: Counter[KeyQueue]
    """For each per-key queue, how many of its first events belong to this batch."""
    is_saved: bool = False
    """Whether this batch is known to be recorded in the cursor in the Store."""

    @property
    def is_whole(self) -> bool:
        """Whether the batch has all its events. Some may have been dead-lettered, or have expired."""
        return self.queues.total() == len(self.offsets)


def events_of(queues: Mapping[KeyQueue, int]) -> list[Stored]:
    """Return the given number of events from the front of each queue, sorted by offset."""
    events = (event for queue, count in queues.items() for event in queue.events[:count])
    return sorted(events, key=attrgetter("offset"))


class GroupProgress:
    """A consumer group's in-memory progress in one partition: its unfinished events, queued by key.

    `handled` lists the offsets that were completed after `cursor` was saved.
    """

    def __init__(
        self,
        cursor: Cursor,
        group: str = "",
        handled: Iterable[int] = (),
        *,
        order: Order = "key",
        orders_keyless: bool = False,
        held: Set[str] = frozenset(),
        skips: Skips | None = None,
    ) -> None:
        self.skips: Skips | None = skips
        """None unless the topic skips types of events."""
        self.ready: deque[KeyQueue] = deque()
        """The per-key queues whose next event can be handled. A worker that takes one must `release` it."""
        self.stuck: dict[str | int, KeyQueue] = {}
        """The per-key queues whose first event has failed, is slow, or waits for the parent partition."""
        self.position: int = cursor.position
        """The offset at which reading continues."""
        self.count: int = 0
        """How many events are in memory."""
        self.parked: dict[str, ParkedKey] = dict(cursor.parked)
        self.begun_below: int = 0
        """An offset from which on no event that was dropped from memory can have journal records."""
        self.begun: set[int] = set()
        """The offsets of events that were attempted before, and so may have effects in the journal."""
        self.verified: tuple[Mark, ...] = cursor.marks[-1:]
        """The fingerprint of a record that was present at the last check for a replaced partition."""
        self.topic_id: str | None = cursor.topic_id
        self.replaying: set[int] = set()
        """The negative offsets of the events from `replays` and `skips` that are not done."""
        self._loaded = cursor
        self._last: Stored | None = None
        self._bytes = 0
        self._number = cursor.number
        self.held: set[str] = set(held)
        """The keys that must wait, because their earlier events in the parent partition are not done."""
        self._queues: dict[str | int, KeyQueue] = {key: KeyQueue(key, []) for key in sorted(held)}
        self.stuck.update(self._queues)
        self._group = group
        self._handled = set(handled)
        batches = [EventBatch(offsets, Counter(), is_saved=True) for offsets in cursor.batches]
        self._batch_of: dict[int, EventBatch] = {}
        for batch in batches:
            self._batch_of.update(dict.fromkeys(batch.offsets, batch))
        self._by_key = order == "key"
        self._orders_keyless = orders_keyless
        self._single_queue = order == "partition"

    @property
    def load(self) -> float:
        """How full the read-ahead buffer is, as a fraction of its limit."""
        return max(self.count / MAX_EVENTS, self._bytes / MAX_BYTES)

    @property
    def marks(self) -> tuple[Mark, ...]:
        """Fingerprints of the last verified and the last read record, to detect a replaced partition."""
        if self._last is None:
            return self.verified
        last = Mark.of(self._last)
        if last in self.verified:
            return self.verified
        return (*self.verified, last)

    def cursor(self) -> Cursor:
        """Return a snapshot of this progress, from which another consumer can continue."""
        offsets = sorted([event.offset for queue in self._queues.values() for event in queue.events])
        failed = {key: len(queue.events) for key, queue in self.stuck.items() if queue.failures}
        retrying = sum(failed.values())
        retrying += sum(rest.count for key, rest in self.parked.items() if key in failed)
        return Cursor(
            self.position,
            tuple(offsets[len(self.replaying) :]),
            self._number,
            dict(self.parked),
            retrying=retrying,
            batches=tuple(sorted({queue.batch.offsets for queue in self._queues.values() if queue.batch})),
            has_run=not self.held,
            marks=self.marks,
            topic_id=self.topic_id,
            stall=self.stall,
        )

    def saved_skips(self) -> bytes | None:
        """Return a snapshot of `skips`, which must be saved together with that of `cursor`."""
        return None if self.skips is None else self.skips.saved(self.replaying)

    @property
    def stall(self) -> Stall | None:
        """The oldest stall of an event."""
        stalls = [queue.stall for queue in self.stuck.values() if queue.stall is not None]
        return min(stalls, key=attrgetter("since"), default=None)

    def stall_of(self, queue: KeyQueue) -> Stall | None:
        """Return the stall of a queue's first event, which may have begun under the previous owner."""
        if queue.stall is None and queue.events[0].offset == self._loaded.committed:
            return self._loaded.stall
        return queue.stall

    def hold_only(self, keys: Set[str]) -> None:
        """Unblock the keys that were waiting for the parent partition, except for `keys`."""
        for key in sorted(self.held - keys):
            self.stuck.pop(key, None)
            self.release(self._queues[key])
        self.held &= keys

    # Events come in.

    def advance(self, segment: Segment, unlisted: Mapping[int, str] = frozendict()) -> None:
        """Queue newly read events, and advance the read position past them.

        `unlisted` has the types of the events to skip, by offset.
        """
        parked = self.parked
        for event in segment.records:
            record = event.record
            number = self._number
            if record.headers:
                wanted, self._number = self._filter(event, number)
                if not wanted:
                    continue
            if event.offset in unlisted and self._skip(
                unlisted[event.offset], Position(event.offset, number)
            ):
                continue
            if parked and record.key in parked:
                rest = parked[record.key]
                parked[record.key] = ParkedKey(rest.offset, rest.count + 1, rest.number)
            else:
                self.add(event)
        self.position = max(self.position, segment.next_offset)
        if self.skips is not None:
            self.skips.advance(self.position)
        if segment.records and not self.topic_id:
            self._last = segment.records[-1]
            if not self.verified:
                self.verified = (Mark.of(self._last),)

    def _skip(self, name: str, position: Position) -> bool:
        """Skip an event, and return True. If it has a journal, that would be lost, so return False."""
        assert self.skips is not None  # noqa: S101 - only then is any type unlisted
        if position.offset in self._handled or position.offset in self.begun:
            self.skips.spare(position.offset)
            return False
        self.skips.skip(name, position)
        return True

    def _filter(self, event: Stored, last: int) -> tuple[bool, int]:
        """Filter out duplicates, and events that were replayed for another group.

        Returns whether to handle `event`, and the highest outbox sequence number seen so far.
        """
        number = number_of(event.record)
        is_duplicate = 0 < number <= last
        wanted = not is_duplicate and is_for_group(event.record, self._group)
        return wanted, max(number, last)

    def add(self, event: Stored) -> None:
        """Queue an event behind the others of its key, unless it was handled."""
        if event.offset in self._handled:
            self._handled.remove(event.offset)
            return
        record = event.record
        if record.headers and journal_of(event) != event.offset:
            self.begun.add(event.offset)
        self.count += 1
        self._bytes += size_of(record)
        key: str | int
        if self._by_key and (record.key or self._orders_keyless):
            key = record.key
        elif self._single_queue:
            key = -1
        else:
            key = event.offset
        queue = self._queues.get(key)
        if queue is None:
            queue = self._queues[key] = KeyQueue(key, [event])
            self.ready.append(queue)
        else:
            queue.events.append(event)
            if not queue.busy:
                self.release(queue)
        if self._batch_of and event.offset in self._batch_of:
            batch = self._batch_of.pop(event.offset)
            batch.queues[queue] += 1
            queue.batch = batch
            queue.alone = batch.queues[queue]

    def add_replay(self, event: Stored) -> None:
        """Queue an event with a negative offset, unless it was handled. It joins no batch or group commit."""
        if event.offset not in self._handled:
            self.replaying.add(event.offset)
            self.begun.add(event.offset)
        self.add(event)

    # Events are handled.

    def take_batch(self, most: int) -> dict[KeyQueue, int]:
        """Take a batch of up to `most` ready events. Return how many come from the front of each queue.

        An existing `EventBatch` is taken unchanged, and an event that may have a journal is taken alone.
        """
        kept = self.ready[0].batch
        if kept is not None:
            self.ready = deque(queue for queue in self.ready if queue.batch is not kept)
            return dict(kept.queues)
        batch: dict[KeyQueue, int] = {}
        while most and self.ready and (count := self._count_new(self.ready[0], most)):
            batch[self.ready.popleft()] = count
            most -= count
        return batch or {self.ready.popleft(): 1}

    def _count_new(self, queue: KeyQueue, most: int) -> int:
        """Return how many of the first events of a queue may join a new batch, up to `most`."""
        count = 0 if queue.alone else min(most, len(queue.events))
        if self.begun:
            for index in range(count):
                if queue.events[index].offset in self.begun:
                    return index
        return count

    def keep_together(self, queues: Mapping[KeyQueue, int]) -> EventBatch:
        """Make a batch from `take_batch` indivisible, so that each retry gets the same events."""
        batch = EventBatch(tuple(event.offset for event in events_of(queues)), Counter(queues))
        for queue, count in queues.items():
            queue.batch = batch
            queue.alone = count
        return batch

    def done(self, queue: KeyQueue) -> None:
        """Remove the first event of a queue, because it has been handled or dead-lettered."""
        self.count -= 1
        event = queue.events.pop(0)
        self._bytes -= size_of(event.record)
        if self.begun:
            self.begun.discard(event.offset)
            self.replaying.discard(event.offset)
        if queue.alone:
            queue.alone -= 1
            queue.failures = 0
            queue.after = None
            queue.stall = None
            if queue.batch is not None and not queue.alone:
                queue.batch = None
        if self.stuck:
            self.stuck.pop(queue.key, None)

    def fail(self, queue: KeyQueue) -> None:
        """Mark a queue as stuck, because an attempt at its first event has failed."""
        queue.alone = queue.alone or 1
        self.stuck[queue.key] = queue

    def release(self, queue: KeyQueue) -> None:
        """Let the next event of a queue be handled, as soon as there is one."""
        queue.busy = len(queue.events) > queue.staged and not (queue.alone and queue.staged)
        if queue.busy:
            self.ready.append(queue)
        elif not queue.events:
            del self._queues[queue.key]

    # Parking.

    def park(self) -> None:
        """Free memory by dropping the events that wait behind stuck ones. They are reread later."""
        for key, queue in self.stuck.items():
            kept = queue.alone if queue.batch else queue.staged + 1
            waiting = [each for each in queue.events[kept:] if each.offset >= 0]
            if not waiting or isinstance(key, int) or len(key) > _MAX_PARKED_KEY:
                continue
            if key in self.parked or len(self.parked) < _MAX_PARKED:
                rest = self.parked.get(key) or ParkedKey(self.position, 0, self._number)
                numbers = (number_of(each.record) for each in waiting)
                first = next(filter(None, numbers), rest.number + 1)
                self.parked[key] = ParkedKey(waiting[0].offset, rest.count + len(waiting), first - 1)
                self.begun_below = max(self.begun_below, waiting[-1].offset + 1)
                self.count -= len(waiting)
                self._bytes -= sum(size_of(each.record) for each in waiting)
                queue.events[kept:] = [each for each in queue.events[kept:] if each.offset < 0]

    def resume_at(self) -> int | None:
        """Return the offset from which to reread dropped events, or None if none of their keys is ready."""
        return min(
            (rest.offset for key, rest in self.parked.items() if key not in self._queues), default=None
        )

    def resume(self, offset: int, segment: Segment) -> None:
        """Queue the events that `park` dropped from memory, from a segment that was reread at `offset`."""
        end = self.position
        if segment.next_offset > offset:
            end = min(end, segment.next_offset)
        resumed = {
            key: rest
            for key, rest in self.parked.items()
            if offset <= rest.offset < end and key not in self.stuck
        }
        for event in segment.records:
            rest = resumed.get(event.record.key)
            if rest is not None and rest.offset <= event.offset < end:
                wanted, number = self._filter(event, rest.number)
                remaining = rest.count - 1 if wanted else rest.count
                resumed[event.record.key] = ParkedKey(rest.offset, max(0, remaining), number)
                if wanted:
                    self.add(event)
        for key, rest in resumed.items():
            if end < self.position:
                self.parked[key] = ParkedKey(end, rest.count, rest.number)
            else:
                del self.parked[key]
