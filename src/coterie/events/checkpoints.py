"""`Checkpoint`: what the Store knows of a group's progress in one partition.

The cursor is written about once a second. In between, each commit of a handler adds a record to a journal:
`<offset>` says that events are done, and `<offset>/<step>` that a handler has made one of its own writes.
A record is deleted once the cursor covers its events.
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
from collections.abc import Sequence

import msgspec

from ..errors import Conflict, Fenced
from ..kernel import Execution, Journal, Owner, Runtime, Step, StepRecord, read_all
from ..kernel.partitions.groups import Ownership
from ..ports.log import Stored
from ..ports.store import Commit, Put
from .events import encode
from .keys import Keys
from .outages import OUTAGES, outage_pause_s
from .positions import start_of
from .progress import Cursor, Progress, read_cursor
from .publishing import Publisher
from .restored import forget_lost, offsets_of
from .topic import Subscription

__all__ = ["Checkpoint", "EventExecution", "done_step", "open_journal"]

_log = logging.getLogger("coterie.topics")


def open_journal(runtime: Runtime, prefix: str, owner: Owner) -> Journal:
    """Return the journal of a partition. Its records need no lease, since their consumer deletes them."""

    async def no_lease() -> int:
        return 0

    return Journal(runtime.ports.store, prefix, owner=owner, lease=no_lease, payloads=runtime.results)


def _key(journal: Journal, events: Sequence[Stored]) -> str:
    """Return the key for events in the order of their offsets. The cursor passes the last one last."""
    return f"{journal.prefix}{events[-1].offset:016}"


def done_step(journal: Journal, events: Sequence[Stored]) -> Step:
    """Return the step whose commit says that `events` are done."""
    offsets = encode([each.offset for each in events]) if len(events) > 1 else b""
    return Step(journal, _key(journal, events), StepRecord("event", b"", offsets))


class EventExecution(msgspec.Struct, gc=False):
    """The `Execution` of one call of a handler. It is built at the first step, which many never make."""

    journal: Journal
    events: Sequence[Stored]
    commits: bool = False
    """Whether the first step is the handler's transaction, which ends the events."""
    _built: Execution | None = None

    async def step(self, name: str) -> Step:
        """Return the next step."""
        return await self._build().step(name)

    def key(self, target: str) -> str:
        """Return the idempotency key for the next call to `target`."""
        return self._build().key(target)

    def _build(self) -> Execution:
        if self._built is None:
            journal, events = self.journal, self.events
            prefix = f"{_key(journal, events)}/"
            if len(events) > 1:  # Another batch may end with the same event, and must not get these results.
                prefix += hashlib.blake2b(encode([each.offset for each in events]), digest_size=8).hexdigest()
            self._built = Execution(journal, prefix, done_step(journal, events) if self.commits else None)
        return self._built


class Checkpoint:
    """Loads and saves the progress in the partition of `owner`."""

    def __init__(self, runtime: Runtime, owner: Ownership, subscription: Subscription[object]) -> None:
        keys = Keys(runtime.app.name)
        self._store = runtime.ports.store
        self.journal: Journal = open_journal(runtime, keys.done(subscription.name, owner.partition), owner)
        self._owner = owner
        self._subscription = subscription
        self._key = keys.cursor(subscription.name, owner.partition)
        self._saved: Cursor | None = None
        self._saving = asyncio.Lock()

    async def load(self, publisher: Publisher) -> tuple[Progress, list[int]]:
        """Return the group's progress, and the offsets of the open events that must be added to it."""
        subscription, where = self._subscription, (publisher.name, self._owner.partition)
        entry = await self._store.get(self._key)
        if entry is None:  # Decided once: "latest" would skip events if each owner asked again.
            cursor = Cursor(await start_of(publisher.log, *where, subscription.start))
        else:
            cursor = self._saved = read_cursor(entry.value)
        if cursor.rewound is not None:
            cursor = await forget_lost(self.journal, self._owner, cursor, cursor.rewound)
        handled = await self._handled()
        end = (await publisher.log.bounds(*where)).next
        if max(cursor.position, max(handled, default=-1) + 1) > end:
            _log.error(
                "%s: partition %d ends at offset %d, and the group has handled more. The topic has lost "
                "events, or an older copy was restored. The group continues at its end",
                subscription.name, where[1], end,
            )  # fmt: skip
            cursor = await forget_lost(self.journal, self._owner, cursor, end)
            handled = await self._handled()
        await self._write(cursor)
        progress = Progress(cursor, subscription.group, handled, order=subscription.order)
        progress.begun_below = 1 + max(map(self._offset, self.journal.keys), default=-1)
        return progress, [offset for offset in cursor.open if offset not in handled]

    async def _handled(self) -> set[int]:
        """Return the offsets that the journal says are done."""
        records, start = await self.journal.read(), len(self.journal.prefix)
        done = (offsets_of(key, record) for key, (record, _) in records.items() if "/" not in key[start:])
        return {offset for offsets in done for offset in offsets}

    def _offset(self, key: str) -> int:
        return int(key[len(self.journal.prefix) :].partition("/")[0])

    async def save(self, progress: Progress) -> None:
        """Write the cursor, and then delete the records that it covers."""
        async with self._saving:
            cursor = progress.cursor()
            covered = self._covered(cursor, progress.begun_below)
            await self._write(cursor)
            size = self._store.guarantees.max_commit_keys - 1
            parts = (tuple(covered[first : first + size]) for first in range(0, len(covered), size))
            await asyncio.gather(*(self._owner.commit(Commit((), part)) for part in parts))
            self.journal.keys.difference_update(covered)

    def _covered(self, cursor: Cursor, begun_below: int) -> list[str]:
        still_open = set(cursor.open)
        # A record does not name the key of its event, so any in this range may belong to a parked one.
        parked = range(
            min((each.offset for each in cursor.parked.values()), default=begun_below), begun_below
        )
        return sorted(
            key
            for key in self.journal.keys
            if (offset := self._offset(key)) < cursor.position
            and offset not in still_open
            and offset not in parked
        )

    async def _write(self, cursor: Cursor) -> None:
        if cursor != self._saved:
            await self._owner.commit(Commit((Put(self._key, encode(cursor)),)))
            self._saved = cursor

    async def commit_done(self, event: Stored, put: Put) -> None:
        """Commit `put`, and with it that `event` is done: exactly once, however long an outage lasts."""
        outages = 0
        while True:
            try:
                await self._owner.commit(await done_step(self.journal, (event,)).add_to(Commit((put,))))
                return
            except OUTAGES as error:
                if await self.resolve((event,), error):
                    return
            outages += 1
            await asyncio.sleep(outage_pause_s(outages))

    def expect(self, events: Sequence[Stored]) -> None:
        """Note that another node may have committed for `events`."""
        self.journal.keys.add(_key(self.journal, events))

    async def resolve(self, events: Sequence[Stored], error: BaseException) -> bool:
        """Return whether an attempt at `events` has committed in spite of its `error`.

        If it has not, it never will. This waits for as long as the Store is away, and may raise `Replaced`.
        """
        key = _key(self.journal, events)
        written = {each for each in self.journal.keys if each.startswith(key)}
        outages = 0
        while written:
            try:
                if type(error) in {Conflict, Fenced}:  # It was refused, perhaps for its generation.
                    await self._owner.verify()
                elif not written <= await self._records(key):
                    await self._owner.renew()
                found = await self._records(key)
            except OUTAGES:
                outages += 1
                await asyncio.sleep(outage_pause_s(outages))
            else:
                self.journal.keys -= written
                self.journal.keys |= found
                self.journal.forget()
                return key in found
        return False

    async def _records(self, prefix: str) -> set[str]:
        return {entry.key for entry in await read_all(self._store, prefix)}
