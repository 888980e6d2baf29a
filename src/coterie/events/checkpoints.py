"""`ProgressCheckpoint`: what the Store knows of a group's progress in one partition.

The cursor is written about once a second. In between, each commit of a handler adds a record to a journal:
`<offset>` says that events are done, and below `<offset>/` are the pages of its handler's execution. A batch
is stored under its last offset. The records are deleted once the cursor covers their event, unless that has
become a dead letter: see `parked`.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Any

import msgspec
from msgspec.structs import replace

from coterie._core.effects.execution import Execution
from coterie._core.effects.journal import Journal, Owner, StepRecord
from coterie._core.effects.outages import OUTAGES, outage_backoff_s, retry_during_outage
from coterie._core.effects.steps import FinalStep, Step
from coterie._core.effects.supervisor import SUSPECT
from coterie._core.kernel.runtime import Runtime
from coterie._core.ports.log import Stored
from coterie._core.ports.store import ABSENT, Check, Commit, Put
from coterie._core.storage.commits import in_parts
from coterie.errors import Conflict, Outcome, outcome_of

from .events import encode, journal_of
from .keys import TopicKeys
from .parked import PARKED, REPLAY, ParkedJournal
from .partitions.groups import Ownership
from .positions import mark_before, replaced_from, start_of
from .progress import MAX_EVENTS, Cursor, GroupProgress, read_cursor
from .publishing import Publisher
from .restored import forget_lost, offsets_of
from .topic import Subscription

__all__ = [
    "PARENT_POLL_S",
    "EventExecution",
    "ProgressCheckpoint",
    "done_step",
    "fix_start",
    "open_journal",
    "owed_keys",
]

_log = logging.getLogger("coterie.topics")

PARENT_POLL_S = 1.0
_PAGE = 200


def open_journal(
    runtime: Runtime,
    subscription: Subscription[Any],
    partition: int,
    owner: Owner,
    on_doubt: Callable[[], None],
) -> Journal:
    """Return the journal of a partition. Its records need no lease, since their consumer deletes them."""
    prefix = TopicKeys(runtime.app.name).done(subscription.name, partition)
    return Journal(
        runtime.ports.store, prefix, owner=owner, payload_hook=runtime.app.payload_hook, on_doubt=on_doubt
    )


def _key(journal: Journal, events: Sequence[Stored]) -> str:
    """Return the key for events, sorted by offset. It names the last one, which the cursor covers last."""
    return f"{journal.prefix}{events[-1].offset:016}"


def done_step(journal: Journal, events: Sequence[Stored]) -> FinalStep:
    """Return the step whose commit says that `events` are done."""
    offsets = encode([each.offset for each in events]) if len(events) > 1 else b""
    return FinalStep(journal, _key(journal, events), StepRecord("event", b"", offsets))


async def owed_keys(publisher: Publisher, unit: str, partition: int) -> set[str]:
    """Return the keys of an added partition of which a group has yet to handle events in the parent.

    It waits until the group has read the parent up to the split.
    """
    if (split := await publisher.parent_of(partition)) is None:
        return set()
    parent, end = split
    while True:  # Another node may have the parent.
        cursor = (await publisher.backlog(unit, parent)).cursor
        if cursor.position >= end:
            break
        await asyncio.sleep(PARENT_POLL_S)
    keys = {key for key, rest in cursor.parked.items() if rest.offset < end}
    if not cursor.has_run:  # It may have been added as well.
        keys |= await owed_keys(publisher, unit, parent)
    still_open = {offset for offset in cursor.open if offset < end}
    while still_open:
        segment = await publisher.log.read(publisher.name, parent, first := min(still_open), limit=_PAGE)
        keys.update(each.record.key for each in segment.records if each.offset in still_open)
        still_open = {offset for offset in still_open if offset >= max(first + 1, segment.next_offset)}
    moved = replace(publisher.routing.layout, partitions=partition + 1)
    return {key for key in keys if key and moved.partition_of(key) == partition}


async def fix_start(runtime: Runtime, subscription: Subscription[Any], publisher: Publisher) -> None:
    """Decide where a new group begins. Partitions that are added later are read from their beginning."""
    store, keys, start = runtime.ports.store, TopicKeys(runtime.app.name), subscription.start
    if start == "earliest" or await store.get(keys.cursor(subscription.name, 0)) is not None:
        return

    async def fix(partition: int) -> None:
        cursor = Cursor(await start_of(publisher.log, publisher.name, partition, start))
        put = Put(keys.cursor(subscription.name, partition), encode(cursor))
        with suppress(Conflict):  # Another node was first.
            await store.commit(Commit((put,), (), (Check(put.key, ABSENT),)))

    await asyncio.gather(*map(fix, range(1, subscription.topic.partitions)))
    await fix(0)  # Last, because its cursor says that all partitions have one.


class EventExecution(msgspec.Struct):
    """The `Execution` of one call of a handler. It is built at the first step, which many never make."""

    journal: Journal
    events: Sequence[Stored]
    commits: bool = False
    """Whether the only step is the handler's transaction, which ends the events."""
    repeatable: bool = False
    before_effect: Callable[[], Awaitable[None]] | None = None
    batch: Sequence[Stored] = ()
    """What the handler gets instead, if the only event replays the dead letters of a batch."""
    built: Execution | None = None

    def scope(self) -> Execution | Step | None:
        """Return what records the next step."""
        return done_step(self.journal, self.events) if self.commits else self.open().scope()

    def forked(self, task: asyncio.Future[Any]) -> None:
        """Note that the handler has created a task."""
        self.open().forked(task)

    def open(self, *, new: bool = True) -> Execution:
        """Return the execution. Unless it is `new`, call this before the handler runs."""
        if self.built is None:
            prefix = f"{self.journal.prefix}{journal_of(self.events[-1]):016}/"
            self.built = Execution(
                self.journal, prefix, new=new, repeatable=self.repeatable, before_effect=self.before_effect
            )
        return self.built


class ProgressCheckpoint:
    """Loads and saves the progress in the partition of `owner`."""

    def __init__(self, runtime: Runtime, owner: Ownership, subscription: Subscription[object]) -> None:
        keys = TopicKeys(runtime.app.name)
        self._store = runtime.ports.store
        self.journal: Journal = open_journal(runtime, subscription, owner.partition, owner, owner.doubt)
        self._owner = owner
        self._subscription = subscription
        self._key = keys.cursor(subscription.name, owner.partition)
        self._saved: Cursor | None = None
        self._saving = asyncio.Lock()
        self._random = runtime.ports.entropy.random
        self._deaths = (0, 0)
        self._replayed_by: dict[int, int] = {}
        """For the journal of a dead letter: the offset of the event that replays it."""
        self.suspects_below: int = 0
        """One of the events below this offset may be what has killed the last owners."""

    async def load(self, publisher: Publisher, *, first: bool) -> tuple[GroupProgress, list[int]]:
        """Return the group's progress, and the offsets of the open events that must be added to it.

        `first` says that this owner has not loaded it before.
        """
        subscription, where = self._subscription, (publisher.name, self._owner.partition)
        entry = await self._store.get(self._key)
        cursor = self._saved = None if entry is None else read_cursor(entry.value)
        held = set[str]() if cursor and cursor.has_run else await self._owed_keys(publisher)
        cursor = cursor or Cursor(await start_of(publisher.log, *where, "earliest"))
        if cursor.rewound is not None:
            cursor = await forget_lost(self.journal, self._owner, cursor, cursor.rewound)
        handled = await self._handled()
        end = (await publisher.log.bounds(*where)).next
        new = await replaced_from(publisher.log, *where, cursor.marks)
        if new is not None or max(cursor.position, max(handled, default=-1) + 1) > end:
            new = end if new is None else new
            _log.error(
                "%s: partition %d no longer has the events that the group has handled. It was created again, "
                "or an older copy was restored. The group continues with the first new event, at offset %d",
                subscription.name, where[1], new,
            )  # fmt: skip
            cursor = await forget_lost(self.journal, self._owner, cursor, new)
            handled = await self._handled()
        if entry is not None and (cursor.has_run or cursor.open) and cursor.committed < end:
            deaths, at = cursor.deaths
            self._deaths = (first + (deaths if at == cursor.committed else 0), cursor.committed)
            self.suspects_below = min(end, cursor.position + MAX_EVENTS) if self._deaths[0] >= SUSPECT else 0
        marks = cursor.marks or await mark_before(publisher.log, *where, cursor.position)
        await self._write(cursor := replace(cursor, has_run=not held, marks=marks))
        progress = GroupProgress(cursor, subscription.group, handled, order=subscription.order, held=held)
        progress.begun = self._sort_pages()
        progress.begun_below = 1 + max(map(self._offset, self.journal.keys), default=-1)
        return progress, [offset for offset in cursor.open if offset not in handled]

    async def _owed_keys(self, publisher: Publisher) -> set[str]:
        """Return the keys that have to wait for the parent. A view cannot skip any, so it waits for all."""
        subscription = self._subscription
        while subscription.order != "none":
            owed = await owed_keys(publisher, subscription.name, self._owner.partition)
            if not owed or subscription.order == "key":
                return owed
            await asyncio.sleep(PARENT_POLL_S)
        return set()

    async def _handled(self) -> set[int]:
        """Return the offsets that the journal says are done."""
        done = (offsets_of(key, record) for key, (record, _) in (await self.journal.read()).items())
        return {offset for offsets in done for offset in offsets}

    def _offset(self, key: str) -> int:
        return int(key[len(self.journal.prefix) :].partition("/")[0])

    def _sort_pages(self) -> set[int]:
        """Leave the journals of dead letters alone, and return the offsets of all others."""
        keys, begin = self.journal.keys, len(self.journal.prefix)
        pages = {key: (self._offset(key), name) for key in keys if (name := key[begin:].partition("/")[2])}
        parked = {offset for offset, name in pages.values() if name == PARKED}
        for key, (offset, name) in pages.items():
            if offset in parked:
                keys.remove(key)
            elif name.startswith(REPLAY):
                latest = self._replayed_by.get(offset, 0)
                self._replayed_by[offset] = max(latest, int(name.removeprefix(REPLAY)))
        return {offset for offset, _ in pages.values()} - parked

    def parked(self, offset: int) -> ParkedJournal:
        """Return the journal under `offset`, for a dead letter."""
        return ParkedJournal(self.journal, self._owner, offset)

    async def resume(self, event: Stored) -> Sequence[Stored]:
        """If `event` replays a dead letter, let that one's journal end with it, and return its batch."""
        if (offset := journal_of(event)) == event.offset:
            return ()
        self._replayed_by[offset] = event.offset
        return await self.parked(offset).resume(event)

    async def write(self, progress: GroupProgress) -> None:
        """Write the cursor."""
        async with self._saving:
            await self._write(progress.cursor())

    async def save(self, progress: GroupProgress, *, last: bool = False) -> None:
        """Write the cursor, and then delete the records that it covers. `last` says that the owner leaves."""
        async with self._saving:
            if last:
                self._deaths = (0, 0)
            cursor = progress.cursor()
            covered = self._covered(cursor, progress.begun_below)
            await self._write(cursor)
            parts = in_parts(self._store, Commit((), tuple(covered)), reserve=len(self._owner.checks))
            await asyncio.gather(*map(self._owner.commit, parts))
            self.journal.keys.difference_update(covered)
            if self._replayed_by:
                for offset in {self._offset(key) for key in covered if f"/{REPLAY}" in key}:
                    self._replayed_by.pop(offset, None)

    def _covered(self, cursor: Cursor, begun_below: int) -> list[str]:
        still_open = set(cursor.open)
        # A record does not name the key of its event, so any in this range may belong to a parked one.
        parked = range(
            min((each.offset for each in cursor.parked.values()), default=begun_below), begun_below
        )
        return sorted(
            key
            for key in self.journal.keys
            if (offset := self._replayed_by.get(self._offset(key), self._offset(key))) < cursor.position
            and offset not in still_open
            and offset not in parked
        )

    async def _write(self, cursor: Cursor) -> None:
        if (cursor := replace(cursor, deaths=self._deaths)) != self._saved:
            self._saved = None  # The commit may take effect although it fails.
            await self._owner.commit(Commit((Put(self._key, encode(cursor)),)))
            self._saved = cursor

    async def commit_done(self, event: Stored, journal: int | None, put: Put) -> None:
        """Commit `put`, and with it that `event` is done: exactly once, however long an outage lasts.

        The journal under the offset `journal` is parked by the same commit.
        """
        puts, outages = (put,) if journal is None else (put, await self.parked(journal).mark()), 0
        while True:
            try:
                await self._owner.commit(await done_step(self.journal, (event,)).add_to(Commit(puts)))
                return
            except OUTAGES as error:
                if await self.resolve((event,), error):
                    return
            outages += 1
            await asyncio.sleep(outage_backoff_s(outages))

    def expect(self, events: Sequence[Stored]) -> None:
        """Note that another node may have committed for `events`."""
        self.journal.keys.add(_key(self.journal, events))

    async def resolve(self, events: Sequence[Stored], error: BaseException) -> bool:
        """Return whether an attempt at `events` has committed in spite of its `error`.

        If it has not, it never will. This waits for as long as the Store is away, and may raise `Lost`.
        """
        key = _key(self.journal, events)

        async def has_committed() -> bool:
            if outcome_of(error) is Outcome.NOT_APPLIED:  # It was refused, perhaps for its generation.
                await self._owner.verify()
            elif await self._store.get(key) is None:
                await self._owner.renew()
            else:  # Now, or the next transaction would do it, and would have to run again for that.
                await self._owner.settle()
            return await self._store.get(key) is not None

        if key in self.journal.keys and not await retry_during_outage(has_committed, self._random):
            self.journal.keys.discard(key)
        return key in self.journal.keys
