"""`SharedCommits`: the transactions of many events of a partition in one commit.

Handlers that end in the same turn of the event loop, or while a commit is under way, share the next commit.
Nothing waits for a timer. The next event of a key does not wait for the commit either: it reads what the last
one has written. If the commit fails, all of its events are handled again.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from operator import attrgetter
from typing import Any, NoReturn

from coterie import Transaction
from coterie._core.concurrency.background import backoff_s
from coterie._core.effects.outages import OUTAGES, outage_backoff_s
from coterie._core.kernel.operations import Operation
from coterie._core.kernel.runtime import Runtime
from coterie._core.maps.groups import MemberDraft, NeedsOwnCommit, TransactionGroup
from coterie._core.maps.transactions import TransactionBinding, no_effects
from coterie._core.ports.context import current
from coterie._core.ports.log import Stored
from coterie.errors import Conflict

from .checkpoints import EventExecution, ProgressCheckpoint, done_step
from .handling import EventHandler
from .progress import GroupProgress, KeyLane

__all__ = ["Rerun", "SharedCommits"]

_MAX_SKIPPED = 10_000
_CACHE_S = 5.0
"""After so long without a commit, handlers read from the Store again."""


class Rerun(Conflict):
    """The handler has to run again, through no fault of its event. That does not count as an attempt."""


class SharedCommitMember(Transaction):
    """A transaction that shares its commit with the rest of its group."""

    draft: MemberDraft

    async def run(self, function: Callable[[Any, Transaction], Awaitable[None]], argument: Any) -> None:
        """Run `function(argument, txn)`. Raises `NeedsOwnCommit`, even if the function catches that."""
        scope = current().execution = no_effects()
        try:
            await function(argument, self)
        except Exception:
            if not self.draft.refused:
                raise
        finally:
            self.draft.ended = scope.is_over = True
        if self.draft.refused:
            raise NeedsOwnCommit
        await self.draft.prepare()

    async def is_current(self) -> bool:
        """Return whether all that it has read is in the Store now. If not, its error means nothing."""
        if self.draft.has_read_uncommitted:
            return False
        try:
            if self.draft.reads:
                await self.draft.store.commit(self.draft.unchanged())
        except Conflict:
            return False
        return True


class SharedCommits:
    """Runs a handler that takes a transaction. Calls `committed` after each commit, whatever its outcome."""

    def __init__(
        self,
        runtime: Runtime,
        handler: EventHandler,
        checkpoint: ProgressCheckpoint,
        progress: GroupProgress,
        committed: Callable[[], None],
    ) -> None:
        transaction = handler.subscription.transaction
        assert transaction is not None  # noqa: S101 - other handlers have nothing to share
        self._transaction = transaction
        self._binding = runtime.bindings[TransactionBinding]
        self.group: TransactionGroup = TransactionGroup(self._binding.store)
        self.closed: bool = False
        """Whether the next commit is full or under way, so that no further handler should start."""
        self._random = runtime.ports.entropy.random
        self._handler = handler
        self._checkpoint = checkpoint
        self._progress = progress
        self._committed = committed
        self._lanes: list[KeyLane] = []
        """The lanes with staged events."""
        self._operations: list[Operation] = []
        self._staged, self._ended = asyncio.Event(), asyncio.Event()
        self._waiting = 0
        self._skip = self._next_skip = 0
        """How many events do not try to share: a handler that needed its own commit probably will again."""

    def accepts(self, lane: KeyLane) -> bool:
        """Return whether the next event of a lane should go to `call`, rather than commit alone."""
        if self._skip and not lane.staged:
            self._skip -= 1
            return False
        return not lane.alone

    async def call(self, partition: int, lane: KeyLane, execution: EventExecution) -> None:
        """Handle the next event of a lane, and stage it for the next commit. May raise `Rerun`."""
        handler, txn = self._handler, SharedCommitMember(MemberDraft(self._binding.store, self.group.entries))
        events = execution.events
        operation = handler.operation(partition, events, 1).__enter__() if handler.observed else None
        try:
            try:
                with handler.start_span(partition, events, 1, NeedsOwnCommit) as span:
                    await txn.run(handler.subscription.handler, handler.enter(partition, execution, 1, span))
            except Exception as error:
                if await self._is_failure(error, txn):
                    raise
                lane.alone = lane.alone or 1
                raise Rerun("the handler runs again, with a commit of its own") from error
            if operation is not None:
                operation.progress(txn)
            if self._waiting or not self._has_room(txn):
                await self._wait_for_room(txn)
            self._stage(lane, events[0], txn)
        except BaseException as error:
            if not isinstance(error, Rerun) or lane.alone:
                self.group.forget()  # What it has read would stay there, since no commit counts it.
            if operation is not None:
                operation.__exit__(type(error), error, None)
            raise
        if operation is not None:
            self._operations.append(operation)

    def _has_room(self, txn: SharedCommitMember) -> bool:
        return not self.closed and (not self._lanes or self.group.fits(txn.draft))

    async def _wait_for_room(self, txn: SharedCommitMember) -> None:
        if self._waiting and not self.closed:
            await asyncio.sleep(0)  # Those who waited for the last commit go first.
        self._waiting += 1
        try:
            while not self._has_room(txn):
                self.closed = True
                await self.flushed()
        finally:
            self._waiting -= 1

    async def _is_failure(self, error: Exception, txn: SharedCommitMember) -> bool:
        """Return whether the handler would also have raised `error` in a transaction of its own."""
        if isinstance(error, NeedsOwnCommit):
            self._skip = self._next_skip = min(_MAX_SKIPPED, 2 * self._next_skip + 1)
            return False
        return isinstance(error, OUTAGES) or await txn.is_current()

    def _stage(self, lane: KeyLane, event: Stored, txn: SharedCommitMember) -> None:
        if lane.events[lane.staged] is not event:
            raise Rerun("an earlier event of the key has not committed")
        if not self.group.add(txn.draft):
            raise Rerun("another handler has changed what this one has read")
        if not lane.staged:
            self._lanes.append(lane)
            self._staged.set()
        lane.staged += 1

    async def flushed(self) -> None:
        """Return when the commit of the events that are staged now has succeeded or failed."""
        if self._lanes:
            await self._ended.wait()

    async def run(self) -> NoReturn:
        """Commit what is staged, until cancelled."""
        failures = 0
        while True:
            idle = asyncio.get_running_loop().call_later(_CACHE_S, self.group.forget)
            try:
                await self._staged.wait()
            finally:
                idle.cancel()
            await asyncio.sleep(0)  # Workers that are ready to run still join.
            self.closed = True
            events = [event for lane in self._lanes for event in lane.events[: lane.staged]]
            events.sort(key=attrgetter("offset"))
            error = await self._commit(events)
            if error is None:
                failures = 0
                self._next_skip //= 2
                self._handler.count("handled", len(events))
            else:
                failures += 1
                contention_s = backoff_s(failures, first_s=0.002, longest_s=0.25)
                pause_s = outage_backoff_s(failures) if isinstance(error, OUTAGES) else contention_s
                await asyncio.sleep(pause_s * self._random())
            self._end(error)

    async def _commit(self, events: list[Stored]) -> Exception | None:
        function, draft, lines = self._transaction, self.group.draft, self._binding.lines
        if lines is not None and (updated := draft.reads.keys() & draft.puts.keys()):
            lines.count_attempt()
            await lines.tickets.wait(updated)  # A transaction may starve for these keys.
        try:
            with self._binding.operations.begin("transaction", function.name, function) as operation:
                operation.progress(Transaction(draft))
                await self.group.commit(done_step(self._checkpoint.journal, events))
        except Exception as error:  # noqa: BLE001 - the events are handled again
            if not await self._checkpoint.resolve(events, error):
                return error
        return None

    def _end(self, error: Exception | None) -> None:
        progress = self._progress
        for lane in self._lanes:
            if error is None:
                alone = lane.alone  # It is meant for the event after the staged ones.
                for _ in range(lane.staged):
                    progress.done(lane)
                lane.alone = alone
            elif not isinstance(error, (Conflict, *OUTAGES)):
                lane.alone = lane.staged  # Find out whose writes the Store refuses.
            lane.staged = 0
            if not lane.busy:
                progress.release(lane)
        self.end_operations(error)
        self._lanes.clear()
        self._staged.clear()
        self.closed = False
        self._committed()
        self._ended.set()
        self._ended.clear()

    def end_operations(self, error: BaseException | None) -> None:
        """Tell the observers how the handling of the staged events has ended."""
        for operation in self._operations:
            operation.__exit__(None if error is None else type(error), error, None)
        self._operations.clear()
