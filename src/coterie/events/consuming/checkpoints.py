"""`ProgressCheckpoint`: loads and saves a consumer group's progress in one partition.

The cursor is written about once a second. In between, each commit of a handler adds a record to a journal:
`<offset>` says that events are done, and below `<offset>/` are the pages of its handler's execution. A batch
is stored under its last offset. The records are deleted once the cursor covers their event, unless that has
become a dead letter: see `parked`.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Collection, Sequence
from contextlib import suppress
from typing import Any

import msgspec
from msgspec.structs import replace

from coterie._core.effects.execution import Execution
from coterie._core.effects.journal import Journal, StepRecord
from coterie._core.effects.outages import OUTAGES, outage_backoff_s, retry_during_outage
from coterie._core.effects.steps import FinalStep, Step
from coterie._core.effects.supervisor import SUSPECT
from coterie._core.kernel.runtime import Runtime
from coterie._core.ports.log import Stored
from coterie._core.ports.store import ABSENT, Check, Commit, Put, version_of
from coterie._core.storage.commits import in_parts
from coterie.errors import Conflict, Outcome, outcome_of

from ..events import encode, journal_of
from ..partitions.groups import Ownership
from ..publishing.publisher import Publisher
from ..storage.keys import TopicKeys
from ..storage.positions import mark_before, replaced_from, start_of
from ..topic import Subscription
from .parked import PARKED, REPLAY, ParkedJournal
from .progress import MAX_EVENTS, Cursor, GroupProgress, read_cursor
from .reading import Position
from .replays import Replays
from .skips import SavedSkips, Skips, read_skips, shifted, still_valid, without_expired

_log = logging.getLogger("coterie.topics")

PARENT_POLL_S = 1.0
_PAGE = 200


def _key(journal: Journal, events: Sequence[Stored]) -> str:
    """Return the journal key that marks sorted `events` as done. It is named after their last offset."""
    return f"{journal.prefix}{events[-1].offset:016}"


def done_step(journal: Journal, events: Sequence[Stored]) -> FinalStep:
    """Return the journal operation that marks `events` as done when it is committed."""
    offsets = encode([each.offset for each in events]) if len(events) > 1 else b""
    return FinalStep(journal, _key(journal, events), StepRecord("event", b"", offsets))


async def keys_pending_in_parent(publisher: Publisher, unit: str, partition: int) -> set[str]:
    """Return the keys that moved to a new partition and still have unhandled events in its parent.

    Waits until the group has read the parent partition up to the offset of the split.
    """
    split = await publisher.parent_of(partition)
    if split is None:
        return set()
    parent, end = split
    while True:  # Poll the Store, because another node may own the parent.
        cursor = (await publisher.backlog(unit, parent)).cursor
        if cursor.position >= end:
            break
        await asyncio.sleep(PARENT_POLL_S)
    keys = {key for key, rest in cursor.parked.items() if rest.offset < end}
    if not cursor.has_run:  # The parent may itself be waiting for its own parent.
        keys |= await keys_pending_in_parent(publisher, unit, parent)
    still_open = {offset for offset in cursor.open if offset < end}
    while still_open:
        first = min(still_open)
        segment = await publisher.log.read(publisher.name, parent, first, limit=_PAGE)
        keys.update(each.record.key for each in segment.records if each.offset in still_open)
        still_open = {offset for offset in still_open if offset >= max(first + 1, segment.next_offset)}
    moved = replace(publisher.routing.layout, partitions=partition + 1)
    return {key for key in keys if key and moved.partition_of(key) == partition}


async def store_start_offsets(
    runtime: Runtime, subscription: Subscription[Any], publisher: Publisher
) -> None:
    """Store a new group's start offsets. Partitions that are added later are read from their beginning."""
    store = runtime.ports.store
    keys = TopicKeys(runtime.app.name)
    start = subscription.start
    if start == "earliest" or await store.get(keys.cursor(subscription.name, 0)) is not None:
        return

    async def store_offset(partition: int) -> None:
        offset = await start_of(publisher.log, publisher.name, partition, start)
        cursor = Cursor(offset, topic_id=publisher.topic_id)
        put = Put(keys.cursor(subscription.name, partition), encode(cursor))
        with suppress(Conflict):  # Another node was first.
            await store.commit(Commit((put,), (), (Check(put.key, ABSENT),)))

    await asyncio.gather(*map(store_offset, range(1, subscription.topic.partitions)))
    await store_offset(0)  # Last, because its cursor says that all partitions have one.


class EventExecution(msgspec.Struct):
    """Creates the `Execution` that journals a handler call's effects, lazily since many calls have none."""

    journal: Journal
    events: Sequence[Stored]
    commits: bool = False
    """Whether the handler takes a transaction, whose commit also marks the events as done."""
    repeatable: bool = False
    before_effect: Callable[[], Awaitable[None]] | None = None
    batch: Sequence[Stored] = ()
    """The original events of a dead-lettered batch. On a replay, the handler gets these, not `events`."""
    built: Execution | None = None

    def scope(self) -> Execution | Step | None:
        """Return the object that records the handler's next effect in the journal."""
        return done_step(self.journal, self.events) if self.commits else self.open().scope()

    def forked(self, task: asyncio.Future[object]) -> None:
        """Record that the handler has created an asyncio task."""
        self.open().forked(task)

    def open(self, *, new: bool = True) -> Execution:
        """Return the `Execution`, creating it if needed.

        If an earlier attempt may have left a journal, call this with `new=False` before the handler runs.
        """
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
        # The records need no lease, since their consumer deletes them.
        self.journal: Journal = Journal(
            self._store,
            keys.done(subscription.name, owner.partition),
            owner=owner,
            payload_hook=runtime.app._payload_hook,
            on_doubt=owner.doubt,
        )
        self.owner: Ownership = owner
        self.replays: Replays = Replays(self._store, keys, owner)
        self.on_saved: Callable[[int], None] = lambda _offset: None
        """Called with the offset below which the saved cursor has no unfinished event."""
        self._subscription = subscription
        self._key = keys.cursor(subscription.name, owner.partition)
        self._saved: Cursor | None = None
        self._skips_key = keys.skips(subscription.name, owner.partition)
        self._saved_skips: bytes | None = None
        self._version = ABSENT
        """The version of the cursor's entry, as this node has last read or written it."""
        self._unconfirmed: bytes | None = None
        """The value of a write of the cursor that has failed, and may still have taken effect."""
        self._saving = asyncio.Lock()
        self._random = runtime.ports.entropy.random
        self._deaths = (0, 0)
        self._replayed_by: dict[int, int] = {}
        """Maps the journal offset of a dead letter to the offset of the event that replays it."""
        self.suspects: range = range(0)
        """The offsets of the events that are suspected of having crashed the partition's previous owners."""

    async def load(self, publisher: Publisher, *, first: bool) -> tuple[GroupProgress, list[int]]:
        """Return the group's saved progress, and the offsets of the unfinished events to read again.

        `first` is true for this owner's first load.
        """
        subscription = self._subscription
        where = (publisher.name, self.owner.partition)
        entry = await self._store.get(self._key)
        cursor = None if entry is None else read_cursor(entry.value)
        self._saved = cursor
        self._version = version_of(entry)
        held: set[str] = set()
        if cursor is None or not cursor.has_run:
            held = await self._keys_pending_in_parent(publisher)
        cursor = await self._follow_broker(publisher, cursor)
        if cursor is None:
            cursor = Cursor(await start_of(publisher.log, *where, "earliest"))
        if cursor.rewound is not None:
            await _truncate_journal(self.journal, self.owner, cursor.rewound)
        handled = await self._handled()
        bounds = await publisher.log.bounds(*where)
        end = bounds.next
        new = await replaced_from(publisher.log, *where, cursor.marks)
        begun = map(self._offset, self.journal.keys)
        last_seen = max(cursor.position - 1, *handled, *begun, -1)
        if new is not None or last_seen >= end:
            new = end if new is None else new
            _log.error(
                "%s: partition %d no longer has the events that the group has handled. It was recreated, or "
                "an older copy was restored. The group continues with the first new event, at offset %d",
                subscription.name, where[1], new,
            )  # fmt: skip
            await _truncate_journal(self.journal, self.owner, new)
            cursor = cursor.below(new)
            handled = await self._handled()
        if entry is not None:
            self._count_deaths(cursor, end, first=first)
        skips = await self._load_skips(publisher, cursor, bounds.first)
        if publisher.external is None and not cursor.marks:
            cursor = replace(cursor, marks=await mark_before(publisher.log, *where, cursor.position))
        cursor = replace(
            cursor, has_run=not held, rewound=None, topic_id=cursor.topic_id or publisher.topic_id
        )
        await self._write(cursor, None if skips is None else skips.saved(()))
        progress = GroupProgress(
            cursor,
            subscription.group,
            handled,
            order=subscription._order,
            orders_keyless=subscription.topic._orders_keyless,
            held=held,
            skips=skips,
        )
        progress.begun = self._classify_journals()
        progress.begun_below = 1 + max(map(self._offset, self.journal.keys), default=-1)
        await self._load_begun_replays(progress)
        self.replays.may_have_new = publisher.external is not None
        return progress, [offset for offset in cursor.open if offset not in handled]

    def _count_deaths(self, cursor: Cursor, end: int, *, first: bool) -> None:
        """Count the previous owner as dead if it has left events behind, and suspect these of the crashes."""
        if (cursor.has_run or cursor.open) and cursor.committed < end:
            deaths, at = cursor.deaths
            if at != cursor.committed:
                deaths = 0
            if first:
                deaths += 1
            self._deaths = (deaths, cursor.committed)
            if deaths >= SUSPECT:
                self.suspects = range(min(end, cursor.position + MAX_EVENTS))

    async def _load_skips(self, publisher: Publisher, cursor: Cursor, first_offset: int) -> Skips | None:
        """Return what the group has skipped before `cursor`, or None if the topic skips nothing."""
        topic = self._subscription.topic
        if not topic._skips_types:
            return None
        entry = await self._store.get(self._skips_key)
        self._saved_skips = None if entry is None else entry.value
        saved = SavedSkips() if entry is None else read_skips(entry.value)
        end = cursor.position if cursor.rewound is None else min(cursor.position, cursor.rewound)
        saved = still_valid(saved, publisher.topic_id, Position(end, cursor.number))
        saved = without_expired(saved, topic._listed_types, first_offset)
        return Skips(saved, topic._listed_types, cursor.position, cursor.committed)

    async def _follow_broker(self, publisher: Publisher, saved: Cursor | None) -> Cursor | None:
        """Return the cursor at which to continue, and log the reason if that is not the saved one."""
        name = self._subscription.name
        partition = self.owner.partition
        cursor = await publisher.follow_broker(name, partition, saved, self._subscription.start)
        if cursor is None:
            return None
        if saved is None:
            _log.info("%s: partition %d begins at the group's offset %d", name, partition, cursor.committed)
        elif saved.topic_id not in {None, publisher.topic_id}:
            text = "%s: the topic was recreated or has moved, so partition %d continues at offset %d"
            _log.error(text, name, partition, cursor.committed)
        elif saved.committed != cursor.committed:
            text = "%s: another client or a reset moved the group's offset in partition %d from %d to %d"
            _log.warning(text, name, partition, saved.committed, cursor.committed)
        return cursor

    async def _load_begun_replays(self, progress: GroupProgress) -> None:
        """Queue the replays that have journal records, which the next save would otherwise delete."""
        offsets = {*map(self._offset, self.journal.keys), *self._replayed_by.values()}
        for event in await self.replays.load(offset for offset in offsets if offset < shifted(0)):
            progress.add_replay(event)

    async def load_replays(self, progress: GroupProgress) -> None:
        """Queue further replays from the Store."""
        async with self._saving:
            for event in await self.replays.load_next():
                progress.add_replay(event)

    async def _keys_pending_in_parent(self, publisher: Publisher) -> set[str]:
        """Return the keys that must wait for earlier events in the parent partition.

        A view handles a whole partition in order, so for a view this waits until there are no such keys.
        """
        subscription = self._subscription
        while subscription._order != "none":
            pending = await keys_pending_in_parent(publisher, subscription.name, self.owner.partition)
            if not pending or subscription._order == "key":
                return pending
            await asyncio.sleep(PARENT_POLL_S)
        return set()

    async def _handled(self) -> set[int]:
        """Return the offsets that the journal says are done."""
        handled: set[int] = set()
        for key, (record, _) in (await self.journal.read()).items():
            handled.update(_done_offsets(key, record))
        return handled

    def _offset(self, key: str) -> int:
        return int(key[len(self.journal.prefix) :].partition("/")[0])

    def _classify_journals(self) -> set[int]:
        """Exempt the journals of dead letters from cleanup, and return the offsets of all other journals."""
        keys = self.journal.keys
        begin = len(self.journal.prefix)
        pages: dict[str, tuple[int, str]] = {}
        for key in keys:
            name = key[begin:].partition("/")[2]
            if name:
                pages[key] = self._offset(key), name
        parked = {offset for offset, name in pages.values() if name == PARKED}
        for key, (offset, name) in pages.items():
            if offset in parked:
                keys.remove(key)
            elif name.startswith(REPLAY):
                replay = int(name.removeprefix(REPLAY))
                self._replayed_by[offset] = max(replay, self._replayed_by.get(offset, replay))
        return {offset for offset, _ in pages.values()} - parked

    def parked(self, offset: int) -> ParkedJournal:
        """Return the journal that is kept for the dead-lettered event at `offset`."""
        return ParkedJournal(self.journal, self.owner, offset)

    async def resume(self, event: Stored) -> Sequence[Stored]:
        """If `event` replays a dead letter, take over the letter's journal and return its batch, if any."""
        offset = journal_of(event)
        if offset == event.offset:
            return ()
        self._replayed_by[offset] = event.offset
        return await self.parked(offset).resume(event)

    async def write(self, progress: GroupProgress) -> None:
        """Save the cursor without cleaning up the journal."""
        async with self._saving:
            await self._write(progress.cursor(), progress.saved_skips())

    async def save(self, progress: GroupProgress, *, last: bool = False) -> None:
        """Save the cursor, and delete the journal records that it makes redundant.

        `last` marks an orderly handover of the partition, which resets the crash count.
        """
        async with self._saving:
            if last:
                self._deaths = (0, 0)
            cursor = progress.cursor()
            skips = progress.saved_skips()
            covered = self._covered(cursor, progress)
            await self.replays.delete(self.replays.loaded - progress.replaying)
            await self._write(cursor, skips)
            parts = in_parts(self._store, Commit((), tuple(covered)), reserve=len(self.owner.checks))
            await asyncio.gather(*map(self.owner.commit, parts))
            self.journal.keys.difference_update(covered)
            if self._replayed_by:
                for offset in {self._offset(key) for key in covered if f"/{REPLAY}" in key}:
                    self._replayed_by.pop(offset, None)

    def _covered(self, cursor: Cursor, progress: GroupProgress) -> list[str]:
        still_open = {*cursor.open, *progress.replaying}
        if progress.skips is not None:
            still_open.update(map(shifted, progress.skips.waiting))
        begun_below = progress.begun_below
        # A record does not name the key of its event, so any in this range may belong to a parked one.
        first_parked = min((each.offset for each in cursor.parked.values()), default=begun_below)
        parked = range(first_parked, begun_below)
        covered = []
        for key in self.journal.keys:
            offset = self._offset(key)
            offset = self._replayed_by.get(offset, offset)
            if offset < cursor.position and offset not in still_open and offset not in parked:
                covered.append(key)
        return sorted(covered)

    async def _write(self, cursor: Cursor, skips: bytes | None) -> None:
        cursor = replace(cursor, deaths=self._deaths)
        if cursor != self._saved or skips != self._saved_skips or self._unconfirmed is not None:
            further = () if skips is None else (Put(self._skips_key, skips),)
            await self._replace_entry(encode(cursor), *further)
            self._saved = cursor
            self._saved_skips = skips
        self.on_saved(cursor.committed)

    async def _replace_entry(self, value: bytes, *further: Put) -> None:
        """Overwrite the cursor. Raises `Conflict` if it is not the one that this node has last saved.

        A failover that has lost that cursor has also lost the commits of the handlers. The progress in memory
        would skip their events, so the consumer must load it again.
        """
        if self._unconfirmed is not None:
            await self.owner.settle()
            entry = await self._store.get(self._key)
            if entry is not None and entry.value == self._unconfirmed:
                self._version = entry.version
        self._unconfirmed = value
        commit = Commit((Put(self._key, value), *further), (), (Check(self._key, self._version),))
        self._version = await self.owner.commit(commit)
        self._unconfirmed = None

    async def commit_done(self, event: Stored, journal: int | None, put: Put) -> None:
        """Mark `event` as processed and write the entry `put` in one commit, exactly once despite outages.

        If `journal` is an offset, the commit also keeps the handler's steps that were recorded there, so that
        the dead-lettered event can be replayed.
        """
        puts: tuple[Put, ...] = (put,)
        if journal is not None:
            puts = (put, await self.parked(journal).mark())
        outages = 0
        while True:
            try:
                await self.owner.commit(await done_step(self.journal, (event,)).add_to(Commit(puts)))
                return
            except OUTAGES as error:
                if await self.resolve((event,), error):
                    return
            outages += 1
            await asyncio.sleep(outage_backoff_s(outages))

    async def resolve(self, events: Sequence[Stored], error: BaseException) -> bool:
        """Return whether an attempt at `events` has committed in spite of its `error`.

        If it has not, it never will. This waits while the Store is unavailable, and may raise `Lost`.
        """
        key = _key(self.journal, events)

        async def has_committed() -> bool:
            if outcome_of(error) is Outcome.NOT_APPLIED:  # Perhaps this node has lost the partition.
                await self.owner.verify()
            elif await self._store.get(key) is None:
                await self.owner.renew()
            else:  # Otherwise the next transaction would have to settle the claim, and then run again.
                await self.owner.settle()
            return await self._store.get(key) is not None

        if key in self.journal.keys and not await retry_during_outage(has_committed, self._random):
            self.journal.keys.discard(key)
        return key in self.journal.keys


def _done_offsets(key: str, record: StepRecord) -> Collection[int]:
    """Return the offsets that a journal record marks as done: those it lists, or else the one in its key."""
    if record.detail:
        together: list[int] = msgspec.msgpack.decode(record.detail)
        return together
    return (int(key.split("/")[6]),)


async def _truncate_journal(journal: Journal, owner: Ownership, end: int) -> None:
    """Delete the journal records from the offset `end` on.

    After a rewind, or a restore of the Log that reuses offsets, nothing may mark those offsets as done.
    """
    for key, (record, _) in (await journal.read()).items():
        offsets = _done_offsets(key, record)
        kept = [offset for offset in offsets if offset < end]
        if len(kept) < len(offsets):
            rest = Put(
                f"{journal.prefix}{max(kept, default=0):016}", encode(StepRecord("event", b"", encode(kept)))
            )
            await owner.commit(Commit((rest,) if kept else (), (key,)))
    pages = (key for key in journal.keys if "/" in key[len(journal.prefix) :])
    lost = Commit((), tuple(sorted(key for key in pages if int(key.split("/")[6]) >= end)))
    for part in in_parts(journal.store, lost, reserve=len(owner.checks)):
        await owner.commit(part)  # Fenced, or a delayed commit could delete new pages.
    journal.keys.clear()
    journal.forget()
