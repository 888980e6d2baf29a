"""`Fetcher`: reads a partition ahead of its handlers, as far as there is room in memory."""

import asyncio
import logging
from bisect import bisect_left
from collections.abc import Awaitable, Callable, Sequence
from typing import NoReturn

from coterie._core.ports.log import Segment, Stored
from coterie.errors import NotFound

from ..external.queues import with_key
from ..formats.base import when_ready
from ..publishing.appending import size_of
from ..publishing.publisher import Publisher
from ..storage.positions import Mark, replaced_from
from .handling import EventHandler
from .progress import MAX_BYTES, GroupProgress
from .skips import Skips, as_resumed

_log = logging.getLogger("coterie.topics")

_FIRST_READ = 8
_MAX_READ = 500
_MIN_RETENTION_S = 1.0
_VERIFY_S = 5.0
_PAUSE_S = 0.1
"""Reads closer together than this skip the check for a recreated partition, as recreating takes longer."""


class Fetcher:
    """Adds the events of a partition to `progress`, and calls `fetched` after each read.

    `save` stores the progress.
    """

    def __init__(
        self,
        publisher: Publisher,
        partition: int,
        progress: GroupProgress,
        handler: EventHandler,
        *,
        fetched: Callable[[], None],
        save: Callable[[], Awaitable[None]],
    ) -> None:
        self._log = publisher.log
        self._where = publisher.name, partition
        self._progress = progress
        self._handler = handler
        self._topic = handler.subscription.topic
        self._fetched = fetched
        self._save = save
        self._limit = _FIRST_READ
        self._publisher = publisher
        self._has_followed = False
        self._verified = progress.marks
        self._time = asyncio.get_running_loop().time
        self._read_at = self._time()
        self._safe_until = 0.0
        """Until this time, no unread event can expire, because the last read reached the partition's end."""
        self._room = asyncio.Event()
        self._resumable = asyncio.Event()
        self._has_read = asyncio.Event()

    def wake(self) -> None:
        """Wake the reading tasks, because there may be room in memory for more events now."""
        self._room.set()
        if self._progress.parked:
            self._resumable.set()

    async def reload(self, offsets: Sequence[int]) -> None:
        """Reread the events that the partition's previous owner left unfinished. `offsets` are sorted."""
        for event in await self._read_each(offsets):
            self._progress.add(event)

    async def _read_each(self, offsets: Sequence[int]) -> list[Stored]:
        """Return the events at sorted offsets, and report those that retention has deleted."""
        wanted = set(offsets)
        events: list[Stored] = []
        index = 0
        while index < len(offsets):
            segment = await self._read(offsets[index])
            events += [each for each in segment.records if each.offset in wanted]
            index = bisect_left(offsets, segment.next_offset, index + 1)
        self._report_lost(len(wanted) - len(events))
        return events

    async def follow(self) -> NoReturn:
        """Read new events, until cancelled."""
        progress = self._progress
        if self._has_followed:  # After an outage, the engine may have lost its last events.
            await self._verify()
        self._has_followed = True
        if progress.skips is not None:
            await self._catch_up(progress.skips)
        while True:
            await self._wait_for_room()
            offset = progress.position
            limit = self._limit
            began = self._time()
            segment = await self._read(offset)
            if self._time() >= self._safe_until:
                segment = await self._check_gap(offset, segment)
            await self._advance(segment)
            if len(segment.records) < limit:
                self._safe_until = began + _MIN_RETENTION_S
                await self._log.wait(*self._where, progress.position)
            else:
                self._safe_until = 0.0
                await asyncio.sleep(0)  # An embedded engine reads without giving other tasks a turn.

    async def _wait_for_room(self) -> None:
        while not self._has_room(1):
            self._room.clear()
            await self._room.wait()

    async def _advance(self, segment: Segment) -> None:
        names = await self._type_names(segment)
        unlisted = {offset: name for offset, name in names.items() if name not in self._topic._listed_types}
        for name in unlisted.values():
            self._handler.skipped(name)
        self._progress.advance(segment, unlisted)
        self._has_read.set()
        self._fetched()

    async def _type_names(self, segment: Segment) -> dict[int, str]:
        """Return the types of a segment's events by offset, if the topic skips any types."""
        if not self._topic._skips_types:
            return {}
        names = {}
        for event in segment.records:
            name = await when_ready(self._topic._type_name, event.record)
            if name:
                names[event.offset] = name
        return names

    async def _without_skipped(self, segment: Segment) -> Segment:
        """Return a segment that was read again, without the events that were skipped the first time."""
        skips = self._progress.skips
        if skips is None:
            return segment
        names = await self._type_names(segment)
        skipped = {offset for offset, name in names.items() if skips.was_skipped(offset, name)}
        return Segment(
            tuple(each for each in segment.records if each.offset not in skipped), segment.next_offset
        )

    async def _catch_up(self, skips: Skips) -> None:
        """Queue the events that an earlier release has skipped, and whose types this one lists."""
        while True:
            await self._queue_taken(skips)
            offset = skips.next_owed()
            if offset is None:
                return
            await self._wait_for_room()
            segment = await self._check_gap(offset, await self._read(offset))
            skips.take(offset, segment, await self._type_names(segment), self._handler.subscription.group)
            self._fetched()
            await asyncio.sleep(0)

    async def _queue_taken(self, skips: Skips) -> None:
        if not skips.waiting:
            return
        await self._save()  # First, or the next owner would take the journal of these events for garbage.
        events = [await self._with_key(each) for each in await self._read_each(skips.waiting)]
        skips.waiting.clear()
        for event in events:
            self._progress.add_replay(as_resumed(event))
        self._fetched()

    async def _with_key(self, event: Stored) -> Stored:
        """Give a skipped message of a queue the key that its inbox could not compute."""
        if self._publisher.external is not None:
            return event
        return Stored(event.offset, await with_key(self._topic, event.record), event.time)

    async def keep_verifying(self) -> NoReturn:
        """Check periodically whether the partition was recreated or restored, and raise `NotFound` if so.

        It is checked only after new events have been read.
        """
        while True:
            await asyncio.sleep(_VERIFY_S)
            marks = self._progress.marks
            if marks and marks != self._verified:
                await self._verify()
            else:
                self._has_read.clear()
                await self._has_read.wait()

    async def _verify(self) -> None:
        marks = self._progress.marks
        await self._check(marks)
        self._verified = self._progress.verified = marks[-1:]

    async def _check(self, marks: Sequence[Mark]) -> None:
        if await replaced_from(self._log, *self._where, marks) is not None:
            topic, partition = self._where
            # `ProgressCheckpoint.load` recovers.
            raise NotFound(f"partition {partition} of the topic {topic!r} was recreated or restored")

    async def _checked(self, segment: Segment) -> Segment:
        """Return a segment just read; raise `NotFound` if the partition was recreated or restored.

        Otherwise the segment's events would be handled now, and again after the recovery.
        """
        if self._publisher.topic_id != self._progress.topic_id:
            raise NotFound(f"the topic {self._where[0]!r} was deleted and recreated")
        if self._time() - self._read_at > _PAUSE_S:
            await self._check(self._progress.marks[-1:])
        self._read_at = self._time()
        return segment

    async def resume(self) -> NoReturn:
        """Reread events that were dropped from memory once their key is no longer stuck, until cancelled."""
        while True:
            self._resumable.clear()
            offset = self._progress.resume_at()
            # With a larger share of memory than `follow`, so that new events cannot crowd these out.
            if offset is None or not self._has_room(2):
                await self._resumable.wait()
            else:
                segment = await self._read(offset)
                segment = await self._check_gap(offset, segment)
                self._progress.resume(offset, await self._without_skipped(segment))
                self._fetched()
                await asyncio.sleep(0)

    def _has_room(self, load: float) -> bool:
        if self._progress.load < load:
            return True
        self._progress.park()
        return self._progress.load < load

    async def _read(self, offset: int) -> Segment:
        """Read events at `offset`, and adapt the count limit of the next read to their size."""
        segment = await self._checked(await self._log.read(*self._where, offset, limit=self._limit))
        if segment.records:
            largest = max([size_of(each.record) for each in segment.records])
            self._limit = min(_MAX_READ, 1 + MAX_BYTES // 2 // (1 + largest))
        return segment

    async def _check_gap(self, offset: int, segment: Segment) -> Segment:
        """Report events that retention has deleted at `offset`; return the segment, which skips them."""
        if segment.records and segment.records[0].offset == offset:
            return segment
        bounds = await self._log.bounds(*self._where)  # Some engines have harmless gaps.
        first = bounds.first
        if bounds.next < offset:  # The consumer restarts, and `ProgressCheckpoint.load` recovers.
            raise NotFound(
                f"the partition ends at offset {bounds.next}, "
                f"but the group has already read up to offset {offset}"
            )
        if segment.records:
            self._report_lost(min(first, segment.records[0].offset) - offset)
            return segment
        self._report_lost(first - offset)
        return Segment((), max(first, segment.next_offset))

    def _report_lost(self, count: int) -> None:
        if count > 0:
            self._handler.count("lost", count)
            _log.error(
                "%s: retention deleted up to %d events of partition %d before they were handled. The group "
                "continues with the oldest one left. Raise the topic's retention, or handle events faster",
                self._handler.subscription.name, count, self._where[1],
            )  # fmt: skip
