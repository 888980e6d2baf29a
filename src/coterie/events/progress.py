"""A group's progress in one partition, and which events can be handled next. No I/O.

Events with the same key form a lane, and are handled one after the other. Lanes overtake each other. If the
first event of a lane is stuck and memory runs short, the key is parked: its later events stay in the Log, and
only the offset of the first one is remembered. So a stuck key costs a few bytes, however many events it has.

A handler's journal fits only the events that it was given. So a `EventBatch` stays together after an effect.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Iterable, Mapping, Set
from operator import attrgetter
from typing import Literal, TypeAlias

import msgspec

from coterie._core.codec.records import record_decoder
from coterie._core.effects.supervisor import Again
from coterie._core.ports.log import Segment, Stored

from .appending import size_of
from .events import ONLY, header, journal_of, number_of
from .positions import Mark

__all__ = ["Cursor", "EventBatch", "GroupProgress", "KeyLane", "ParkedKey", "events_of", "read_cursor"]

Order: TypeAlias = Literal["none", "key", "partition"]
"""Which events are handled one after the other."""

MAX_EVENTS = 2000
MAX_BYTES = 8 * 1024 * 1024
"""A consumer stops reading ahead when it holds so many events, or bytes."""
_MAX_PARKED = 500
_MAX_PARKED_KEY = 256
"""With so many keys of so many characters, a cursor still fits into one entry of the Store."""


class ParkedKey(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The events of one key that have to be read again: about `count` of them, from `offset` on."""

    offset: int
    count: int
    number: int
    """Those with outbox numbers up to this one are duplicates."""


class Cursor(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True, gc=False):
    """A group's progress in a partition: all events below `position` are done, unless open or parked."""

    position: int
    open: tuple[int, ...] = ()
    number: int = 0
    """The greatest outbox number among the events before the position."""
    parked: Mapping[str, ParkedKey] = {}
    rewound: int | None = None
    """The offset from which a replay was ordered, until a consumer has cleared the journal for it."""
    retrying: int = 0
    """How many unfinished events have failed, or wait behind one that has."""
    deaths: tuple[int, int] = (0, 0)
    """How many owners in a row have vanished while `committed` was the same, and what it was."""
    batches: tuple[tuple[int, ...], ...] = ()
    """The offsets of each `EventBatch`."""
    waiting: int = 0
    """How many handlers have had an effect, and have met nothing but outages for long."""
    has_run: bool = False
    """Whether it was written by a consumer that no longer waits for the parent of its partition."""
    marks: tuple[Mark, ...] = ()
    """See `GroupProgress.marks`."""

    @property
    def committed(self) -> int:
        """The end of the contiguous prefix: all events below this offset are done."""
        return min((self.position, *self.open[:1], *(each.offset for each in self.parked.values())))

    def below(self, end: int) -> Cursor:
        """Return the cursor of a group that knows nothing of the events from the offset `end` on."""
        still_open = tuple(offset for offset in self.open if offset < end)
        parked = {key: rest for key, rest in self.parked.items() if rest.offset < end}
        batches = tuple(offsets for offsets in self.batches if offsets[-1] < end)
        return Cursor(min(self.position, end), still_open, self.number, parked, batches=batches)

    @property
    def unfinished(self) -> int:
        """About how many events below `position` are not done."""
        return len(self.open) + sum(each.count for each in self.parked.values())


read_cursor: Callable[[bytes], Cursor] = record_decoder(Cursor, "the progress of a group")


class KeyLane(msgspec.Struct, eq=False):
    """The open events of one key, in order. An event that needs no order has a lane of its own."""

    key: str | int
    events: list[Stored]
    busy: bool = True
    """Whether the lane is in `GroupProgress.ready`, is being handled, or waits for a retry."""
    staged: int = 0
    """How many of the first events were handled, and wait for their shared commit."""
    alone: int = 0
    """How many of the first events must not share a batch or a commit with others."""
    failures: int = 0
    """How many attempts at the first event have failed."""
    after: Again | None = None
    """How the last attempt at it has ended."""
    died: bool = False
    """Whether an assistant has died during the last attempt."""
    waiting: bool = False
    """See `Cursor.waiting`."""
    batch: EventBatch | None = None
    """The batch that its first events belong to."""


class EventBatch(msgspec.Struct, eq=False):
    """Events that are only handled together, since their handler may have had an effect."""

    offsets: tuple[int, ...]
    lanes: Counter[KeyLane]
    """How many of the first events of each lane belong to it."""
    is_saved: bool = False
    """Whether the Store's cursor certainly has it."""

    @property
    def is_whole(self) -> bool:
        """False if the last owner has given up some of its events, or retention has deleted them."""
        return self.lanes.total() == len(self.offsets)


def events_of(lanes: Mapping[KeyLane, int]) -> list[Stored]:
    """Return so many of the first events of each lane, in the order of their offsets."""
    events = (event for lane, count in lanes.items() for event in lane.events[:count])
    return sorted(events, key=attrgetter("offset"))


class GroupProgress:
    """The open events of `group` in a partition. `handled` are offsets that were done after `cursor`."""

    def __init__(
        self,
        cursor: Cursor,
        group: str = "",
        handled: Iterable[int] = (),
        *,
        order: Order = "key",
        held: Set[str] = frozenset(),
    ) -> None:
        self.ready: deque[KeyLane] = deque()
        """The lanes whose next event can be handled. Whoever takes one must `release` it."""
        self.stuck: dict[str | int, KeyLane] = {}
        """The lanes whose first event has failed, or takes long."""
        self.position: int = cursor.position
        """The offset at which reading continues."""
        self.count: int = 0
        """How many events are in memory."""
        self.parked: dict[str, ParkedKey] = dict(cursor.parked)
        self.begun_below: int = 0
        """No handler has seen a parked event at this offset or above."""
        self.begun: set[int] = set()
        """The offsets of the events whose executions may have a journal."""
        self.verified: tuple[Mark, ...] = cursor.marks[-1:]
        """A record that was still there when the partition was last checked."""
        self._last: Stored | None = None
        self._bytes = 0
        self._number = cursor.number
        self.held: set[str] = set(held)
        """The keys whose earlier events are in another partition, and are not done yet."""
        self._lanes: dict[str | int, KeyLane] = {key: KeyLane(key, []) for key in sorted(held)}
        self.stuck.update(self._lanes)
        self._groups = {"", group}
        self._handled = set(handled)
        batches = [EventBatch(offsets, Counter(), is_saved=True) for offsets in cursor.batches]
        self._batch_of = {offset: batch for batch in batches for offset in batch.offsets}
        self._by_key = order == "key"
        self._one_lane = order == "partition"

    @property
    def load(self) -> float:
        """How full the memory for events is: 1 at the limit."""
        return max(self.count / MAX_EVENTS, self._bytes / MAX_BYTES)

    @property
    def marks(self) -> tuple[Mark, ...]:
        """What identifies the stream: `verified`, and the last record, which may be of a new stream."""
        return (
            self.verified if self._last is None else (*dict.fromkeys((*self.verified, Mark.of(self._last))),)
        )

    def cursor(self) -> Cursor:
        """Return what another consumer needs to continue from here."""
        offsets = sorted([event.offset for lane in self._lanes.values() for event in lane.events])
        failed = {key: len(lane.events) for key, lane in self.stuck.items() if lane.failures}
        retrying = sum(failed.values()) + sum(
            rest.count for key, rest in self.parked.items() if key in failed
        )
        return Cursor(
            self.position,
            tuple(offsets),
            self._number,
            dict(self.parked),
            retrying=retrying,
            batches=tuple(sorted({lane.batch.offsets for lane in self._lanes.values() if lane.batch})),
            waiting=sum(lane.waiting for lane in self.stuck.values()),
            has_run=not self.held,
            marks=self.marks,
        )

    def hold_only(self, keys: Set[str]) -> None:
        """Release all `held` keys except for `keys`."""
        for key in sorted(self.held - keys):
            self.stuck.pop(key, None)
            self.release(self._lanes[key])
        self.held &= keys

    # Events come in.

    def advance(self, segment: Segment) -> None:
        """Take the events that were read at `position`."""
        parked = self.parked
        for event in segment.records:
            record = event.record
            if record.headers:
                wanted, self._number = self._screen(event, self._number)
                if not wanted:
                    continue
            if parked and (rest := parked.get(record.key)):
                parked[record.key] = ParkedKey(rest.offset, rest.count + 1, rest.number)
            else:
                self.add(event)
        self.position = max(self.position, segment.next_offset)
        if segment.records:
            self._last = segment.records[-1]
            self.verified = self.verified or (Mark.of(self._last),)

    def _screen(self, event: Stored, last: int) -> tuple[bool, int]:
        """Return whether an event is for this group and no duplicate, and the greatest outbox number."""
        number = number_of(event.record)
        wanted = not 0 < number <= last and header(event.record, ONLY).partition("@")[0] in self._groups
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
        key = (self._by_key and record.key) or (-1 if self._one_lane else event.offset)
        lane = self._lanes.get(key)
        if lane is None:
            lane = self._lanes[key] = KeyLane(key, [event])
            self.ready.append(lane)
        else:
            lane.events.append(event)
            if not lane.busy:
                self.release(lane)
        if self._batch_of and (batch := self._batch_of.pop(event.offset, None)):
            batch.lanes[lane] += 1
            lane.batch, lane.alone = batch, batch.lanes[lane]

    # Events are handled.

    def take_batch(self, most: int) -> dict[KeyLane, int]:
        """Take ready lanes for up to `most` events; return how many of its first events each one gives.

        A `EventBatch` is taken as it is, and an event that may have a journal is taken alone.
        """
        if (kept := self.ready[0].batch) is not None:
            self.ready = deque(lane for lane in self.ready if lane.batch is not kept)
            return dict(kept.lanes)
        batch: dict[KeyLane, int] = {}
        while most and self.ready and (count := self._count_new(self.ready[0], most)):
            batch[self.ready.popleft()] = count
            most -= count
        return batch or {self.ready.popleft(): 1}

    def _count_new(self, lane: KeyLane, most: int) -> int:
        """Return how many of the first events of a lane may join a new batch, up to `most`."""
        count = 0 if lane.alone else min(most, len(lane.events))
        begun = (at for at in range(count) if lane.events[at].offset in self.begun)
        return next(begun, count) if self.begun else count

    def keep_together(self, lanes: Mapping[KeyLane, int]) -> EventBatch:
        """Make a `EventBatch` of what `take_batch` has returned."""
        batch = EventBatch(tuple(event.offset for event in events_of(lanes)), Counter(lanes))
        for lane, count in lanes.items():
            lane.batch, lane.alone = batch, count
        return batch

    def done(self, lane: KeyLane) -> None:
        """Note that the first event of a lane is done."""
        self.count -= 1
        event = lane.events.pop(0)
        self._bytes -= size_of(event.record)
        if self.begun:
            self.begun.discard(event.offset)
        if lane.alone:
            lane.alone -= 1
            lane.failures, lane.after, lane.died, lane.waiting = 0, None, False, False
            if lane.batch is not None and not lane.alone:
                lane.batch = None
        if self.stuck:
            self.stuck.pop(lane.key, None)

    def fail(self, lane: KeyLane) -> None:
        """Note that the first event of a lane will be tried again."""
        lane.alone = lane.alone or 1
        self.stuck[lane.key] = lane

    def release(self, lane: KeyLane) -> None:
        """Let the next event of a lane be handled, as soon as there is one."""
        lane.busy = len(lane.events) > lane.staged and not (lane.alone and lane.staged)
        if lane.busy:
            self.ready.append(lane)
        elif not lane.events:
            del self._lanes[lane.key]

    # Parking.

    def park(self) -> None:
        """Make room: forget the events that wait behind stuck ones."""
        for key, lane in self.stuck.items():
            kept = lane.alone if lane.batch else lane.staged + 1
            waiting = lane.events[kept:]
            if not waiting or isinstance(key, int) or len(key) > _MAX_PARKED_KEY:
                continue
            if key in self.parked or len(self.parked) < _MAX_PARKED:
                rest = self.parked.get(key) or ParkedKey(self.position, 0, self._number)
                first = next(filter(None, (number_of(each.record) for each in waiting)), rest.number + 1)
                self.parked[key] = ParkedKey(waiting[0].offset, rest.count + len(waiting), first - 1)
                self.begun_below = max(self.begun_below, waiting[-1].offset + 1)
                self.count -= len(waiting)
                self._bytes -= sum(size_of(each.record) for each in waiting)
                del lane.events[kept:]

    def resume_at(self) -> int | None:
        """Return the offset from which to read parked events again, or None if no key is ready for that."""
        return min((rest.offset for key, rest in self.parked.items() if key not in self._lanes), default=None)

    def resume(self, offset: int, segment: Segment) -> None:
        """Take the parked events among those that were read again at `offset`."""
        end = min(self.position, segment.next_offset) if segment.next_offset > offset else self.position
        resumed = {
            key: rest
            for key, rest in self.parked.items()
            if offset <= rest.offset < end and key not in self.stuck
        }
        for event in segment.records:
            rest = resumed.get(event.record.key)
            if rest is not None and rest.offset <= event.offset < end:
                wanted, number = self._screen(event, rest.number)
                resumed[event.record.key] = ParkedKey(rest.offset, max(0, rest.count - wanted), number)
                if wanted:
                    self.add(event)
        for key, rest in resumed.items():
            if end < self.position:
                self.parked[key] = ParkedKey(end, rest.count, rest.number)
            else:
                del self.parked[key]
