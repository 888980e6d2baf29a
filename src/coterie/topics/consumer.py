"""`Consumer`: lets a group handle the events of one partition, and writes down how far it has come."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from ..background import backoff_s, cancel_and_wait
from ..errors import DeadlineExceeded, Fenced, Overloaded, Unavailable
from ..ports import Store
from ..ports.log import Stored
from ..ports.store import Commit, Put
from ..runtime import Execution, Journal, Record, Step
from .events import ONLY, encode, header, number_of
from .groups import Replaced
from .handling import Handler
from .positions import start_of
from .progress import Cursor, Item, Progress, covered, read_cursor
from .restored import forget_lost, offsets_of
from .subscription import Subscription

if TYPE_CHECKING:
    from .groups import Ownership
    from .publishing import Publisher

__all__ = ["Consumer"]

_log = logging.getLogger("coterie.topics")

_PASSING = (DeadlineExceeded, Overloaded, Unavailable)
"""Errors that say nothing of the event: it is tried again without bound."""
_LONGEST_PAUSE_S = 5.0
_MOST_HELD = 1000
"""How many events are in memory with their values."""
_MOST_OPEN = 4000
"""So many events may be read and not done: then the group stops in this partition until one is."""
_SAVE_S = 1.0
_MOST_RECORDS = 64
"""After so many handled events, or that time, the cursor is written."""
_MOST_ERROR = 2000


async def _no_lease() -> int:
    return 0


class Consumer:
    """Handles the events of the partition that `owner` owns."""

    def __init__(self, owner: Ownership, handler: Handler, publisher: Publisher) -> None:
        subscription = handler.subscription
        runtime, keys = owner.groups.runtime, owner.groups.keys
        self.subscription: Subscription[Any] = subscription
        self._runtime = runtime
        self._store: Store = runtime.ports.store
        self._publisher = publisher
        self._handler = handler
        self._owner = owner
        self._cursor_key = keys.cursor(subscription.name, owner.partition)
        self._done = keys.done(subscription.name, owner.partition)
        self._journal = Journal(self._store, self._done, owner=owner, lease=_no_lease)
        self._progress = Progress(Cursor(0))
        self._saved = Cursor(0)
        self._skipped: set[int] = set()
        """Events that the cursor does not cover, and whose handlers have committed."""
        self._begun = False
        self._finishing = False
        self._handling: set[asyncio.Task[None]] = set()
        self._changed = asyncio.Event()
        """Set when an event is done, so that there is room for others."""
        self._failed: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    async def run(self) -> None:
        """Handle events until cancelled."""
        self._journal.forget()
        self._failed = asyncio.get_running_loop().create_future()
        offset = await self._begin()
        tasks = [asyncio.ensure_future(each) for each in (self._read(offset), self._keep_saving())]
        try:
            done, _ = await asyncio.wait([*tasks, self._failed], return_when=asyncio.FIRST_COMPLETED)
            for each in done:
                each.result()
        finally:
            self._begun = self._finishing and self._begun
            await cancel_and_wait([*tasks, *self._handling])

    async def finish(self, within_s: float) -> None:
        """Begin no further event; wait for those under way, and write the cursor."""
        self._finishing = True
        if self._handling:
            await asyncio.wait(tuple(self._handling), timeout=within_s)
        await cancel_and_wait(tuple(self._handling))
        if self._begun:
            await self._save()

    # Reading.

    async def _begin(self) -> int:
        """Find out how far the group has come; return the offset to go on from."""
        log, name, partition = self._publisher.log, self._publisher.name, self._owner.partition
        entry = await self._store.get(self._cursor_key)
        if entry is None:
            position = await start_of(log, name, partition, self.subscription.start)
            cursor = Cursor(position)
            await self._owner.commit(Commit((Put(self._cursor_key, encode(cursor)),)))
        else:
            cursor = read_cursor(entry.value)
        bounds = await log.bounds(name, partition)
        first, end = bounds.first, bounds.next
        handled = self._handled(await self._journal.read())
        if max(cursor.position, *(offset + 1 for offset in handled), 0) > end:
            _log.error(
                "%s: partition %d ends at offset %d, and the group has handled more. The topic has lost "
                "events, or an older copy was restored. The group goes on at its end",
                self.subscription.name, partition, end,
            )  # fmt: skip
            cursor = await forget_lost(self._journal, self._owner, cursor, end)
            handled = self._handled(await self._journal.read())
        lost = sum(offset < first for offset in cursor.open) + max(0, first - cursor.position)
        if lost:
            _log.error("%s: up to %d events were too old, and are deleted", self.subscription.name, lost)
        self._saved = cursor
        self._progress = Progress(cursor, ordered=self.subscription.ordered)
        # Until all of them are there, the cursor must not be written.
        for offset in cursor.open:
            if offset >= first and offset not in handled:
                stored = await self._load(offset)
                if stored is not None:
                    self._take(stored, cursor.number)
        self._skipped = handled
        self._begun = True
        return max(cursor.position, first)

    def _handled(self, records: Any) -> set[int]:
        """Return the events whose handlers have committed, beyond what the cursor says."""
        done = ((key, record) for key, (record, _) in records.items() if "/" not in key[len(self._done) :])
        return {offset for key, record in done for offset in offsets_of(key, record)}

    async def _load(self, offset: int) -> Stored | None:
        """Return the event at an offset, or None if it was deleted meanwhile."""
        segment = await self._publisher.log.read(self._publisher.name, self._owner.partition, offset, limit=1)
        return segment.records[0] if segment.records and segment.records[0].offset == offset else None

    async def _read(self, offset: int) -> None:
        """Read events and let them be handled, for ever."""
        log, name, partition = self._publisher.log, self._publisher.name, self._owner.partition
        progress, number = self._progress, self._saved.number
        while True:
            self._start_handling()
            if progress.held >= _MOST_HELD or len(progress.open) >= _MOST_OPEN:
                self._changed.clear()
                await self._changed.wait()
                continue
            segment = await log.read(name, partition, offset, limit=_MOST_HELD // 2)
            for stored in segment.records:
                offset = stored.offset + 1
                found = number_of(stored.record)
                again, number = 0 < found <= number, max(found, number)
                other = header(stored.record, ONLY) not in {"", self.subscription.group}
                if again or other or stored.offset in self._skipped:
                    self._skipped.discard(stored.offset)
                    progress.skip(stored.offset, number)
                else:
                    self._take(stored, number)
            if not segment.records:
                offset = max(offset, segment.next_offset)
                await log.wait(name, partition, offset)

    def _take(self, stored: Stored, number: int) -> None:
        self._progress.add(Item(stored.offset, stored.record.key, number, stored))

    # Handling.

    def _start_handling(self) -> None:
        """Let events that are ready be handled, as many at once as the subscription says."""
        waiting = len(self._progress.ready)
        while waiting > 0 and len(self._handling) < self.subscription.concurrency and not self._finishing:
            task = asyncio.create_task(self._handle_ready(), name=f"coterie-events {self.subscription.name}")
            self._handling.add(task)
            task.add_done_callback(self._handled_all)
            waiting -= self.subscription.most

    def _handled_all(self, task: asyncio.Task[None]) -> None:
        self._handling.discard(task)
        if not self._begun or self._finishing or self._failed.done():
            return
        if task.cancelled():  # By the handler itself.
            self._failed.set_exception(RuntimeError(f"{self.subscription!r} was cancelled, and begins anew"))
        elif (error := task.exception()) is not None:
            self._failed.set_exception(error)

    async def _handle_ready(self) -> None:
        """Handle events until none is ready."""
        progress, most = self._progress, self.subscription.most
        while progress.ready and not self._finishing:
            if len(progress.ready) < most:
                await asyncio.sleep(self.subscription.within_s)
            batch = [progress.ready.popleft() for _ in range(min(most, len(progress.ready)))]
            await self._handle(batch)

    async def _handle(self, batch: Sequence[Item]) -> None:
        """Let the handler have events together. If that fails, it gets each one alone, and then again."""
        for item in batch:
            if item.stored is None:
                stored = await self._load(item.offset)
                if stored is None:  # It was deleted while it waited.
                    self._end([item], "lost")
                    return
                self._progress.load(item, stored)
        failure = await self._try(batch)
        if failure is None:
            self._end(batch, "handled")
            return
        if len(batch) == 1:
            await self._failed_one(batch[0], failure)
            return
        _log.warning("%s has failed, and gets events alone: %r", self.subscription.name, failure)
        for item in batch:
            await self._handle([item])

    async def _try(self, batch: Sequence[Item]) -> Exception | None:
        """Call the handler until it has an answer: None if the events are done, or its error."""
        outages = 0
        while True:
            try:
                await self._call(batch)
            except (Replaced, Fenced) as error:
                raise Replaced from error
            except Exception as error:  # noqa: BLE001 - the program's own code runs here
                failure = error
            else:
                return None
            self._journal.forget()  # It may have committed, and only the answer was lost.
            if batch[0].offset in self._handled(await self._journal.read()):
                return None
            if not isinstance(failure, _PASSING):
                return failure
            outages += 1
            await asyncio.sleep(backoff_s(outages, first_s=0.05, longest_s=_LONGEST_PAUSE_S))

    async def _failed_one(self, item: Item, failure: BaseException) -> None:
        """Let an event be tried again later, or give it up."""
        assert item.stored is not None  # noqa: S101 - it has just failed
        self._progress.fail(item)
        pause_s = self._handler.failed(self._owner.partition, item.stored, item.failures, failure)
        if pause_s is None:
            await self._give_up(item, failure)
            return
        asyncio.get_running_loop().call_later(pause_s, self._again, item)

    def _again(self, item: Item) -> None:
        if self._progress.open.get(item.offset) is item:
            self._progress.ready.append(item)
            self._start_handling()

    async def _call(self, batch: Sequence[Item]) -> None:
        """Call the handler. If it is a transaction, its commit says that the events are done."""
        subscription = self.subscription
        events = [item.stored for item in batch if item.stored is not None]
        own = None
        if subscription.transaction is not None:
            offsets = [item.offset for item in batch]
            # Under the last of them: the record must stay until the cursor has passed all.
            key = f"{self._done}{max(offsets):016}"
            own = Step(self._journal, key, Record("event", b"", encode(offsets) if len(batch) > 1 else b""))
        execution = Execution(self._journal, f"{self._done}{batch[0].offset:016}/", own)
        await self._handler.call(self._owner.partition, events, batch[0].failures + 1, execution)

    def _end(self, batch: Sequence[Item], how: str) -> None:
        for item in batch:
            self._progress.done(item)
        if how != "dead":
            self._handler.count(how, len(batch))
        self._changed.set()
        self._start_handling()

    async def _give_up(self, item: Item, failure: BaseException) -> None:
        """Put an event into the dead letters, and go on with the next one of its key."""
        assert item.stored is not None  # noqa: S101 - it has just failed
        done = Put(f"{self._done}{item.offset:016}", encode(Record("event")))
        await self._handler.give_up(
            self._owner.partition,
            item.stored,
            item.failures,
            failure,
            lambda put: self._owner.commit(Commit((put, done))),
        )
        self._journal.keys.add(done.key)
        self._end([item], "dead")

    # The cursor.

    async def _keep_saving(self) -> None:
        while True:
            for _ in range(20):
                await asyncio.sleep(_SAVE_S / 20)
                if len(self._journal.keys) >= _MOST_RECORDS:
                    break
            await self._save()

    async def _save(self) -> None:
        """Write how far the group has come, and delete the records that this makes unnecessary."""
        while True:
            cursor = self._progress.cursor()
            stale = covered(self._journal.keys, self._done, self._progress)[:_MOST_RECORDS]
            if cursor == self._saved and not stale:
                return
            puts = (Put(self._cursor_key, encode(cursor)),)
            await self._owner.commit(Commit(puts, tuple(stale)))
            self._saved = cursor
            self._journal.keys.difference_update(stale)
            if len(stale) < _MOST_RECORDS:
                return
