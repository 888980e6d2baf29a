"""`SharedCommits`: group commit, which combines the transactions of many events of a partition.

Handlers that end in the same turn of the event loop, or while a commit is in flight, share the next commit.
Nothing waits for a timer. The next event of a key does not wait for the commit either: it reads what the last
one has written. If the commit fails, all of its events are handled again.
"""

import asyncio
from collections.abc import Awaitable, Callable
from operator import attrgetter
from typing import NoReturn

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
from .progress import GroupProgress, KeyQueue

_MAX_SKIPPED = 10_000
_CACHE_S = 5.0
"""The handlers' cache of Store entries is dropped after this long without a commit."""


class Rerun(Conflict):
    """The handler has to run again, through no fault of its event. That does not count as an attempt."""


class SharedCommitMember(Transaction):
    """One handler's transaction, which is committed together with those of other events."""

    draft: MemberDraft

    async def run(self, function: Callable[[object, Transaction], Awaitable[None]], argument: object) -> None:
        """Run `function(argument, txn)`.

        Raises `NeedsOwnCommit` if the transaction cannot share a commit, even if the function catches that.
        """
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
        """Return whether this transaction's reads are committed and still current.

        If they are not, an error of the handler may only be due to stale data.
        """
        if self.draft.has_read_uncommitted:
            return False
        try:
            if self.draft.reads:
                await self.draft.store.commit(self.draft.unchanged())
        except Conflict:
            return False
        return True


class SharedCommits:
    """Runs a transactional handler, and combines the transactions of many events into one commit.

    Calls `committed` after each commit, whatever its outcome.
    """

    def __init__(
        self,
        runtime: Runtime,
        handler: EventHandler,
        checkpoint: ProgressCheckpoint,
        progress: GroupProgress,
        committed: Callable[[], None],
    ) -> None:
        transaction = handler.subscription._transaction
        assert transaction is not None  # noqa: S101 - other handlers have nothing to share
        self._transaction = transaction
        self._binding = runtime.bindings[TransactionBinding]
        self.group: TransactionGroup = TransactionGroup(self._binding.store)
        self.closed: bool = False
        """Whether the next commit is full or in flight, so that no further handler should start."""
        self._random = runtime.ports.entropy.random
        self._handler = handler
        self._checkpoint = checkpoint
        self._progress = progress
        self._committed = committed
        self._queues: list[KeyQueue] = []
        """The per-key queues that have handled events waiting for the next commit."""
        self._operations: list[Operation] = []
        self._staged = asyncio.Event()
        self._ended = asyncio.Event()
        self._waiting = 0
        self._skip = self._next_skip = 0
        """How many upcoming events bypass group commit, because the handler recently needed its own."""

    def accepts(self, queue: KeyQueue) -> bool:
        """Return whether the next event of a queue should join the group commit, rather than commit alone."""
        if self._skip and not queue.staged:
            self._skip -= 1
            return False
        return not queue.alone

    async def call(self, partition: int, queue: KeyQueue, execution: EventExecution) -> None:
        """Handle the next event of a queue, and stage it for the next commit. May raise `Rerun`."""
        handler = self._handler
        txn = SharedCommitMember(MemberDraft(self._binding.store, self.group.entries))
        events = execution.events
        operation = None
        if handler.observed:
            operation = handler.operation(partition, events, 1).__enter__()
        try:
            try:
                with handler.start_span(partition, events, 1, NeedsOwnCommit) as span:
                    await txn.run(handler.in_shared_commit, handler.enter(partition, execution, 1, span))
            except Exception as error:
                if await self._is_failure(error, txn):
                    raise
                queue.alone = queue.alone or 1
                raise Rerun("the handler will be retried with its own commit") from error
            if operation is not None:
                operation.progress(txn)
            if self._waiting or not self._has_room(txn):
                await self._wait_for_room(txn)
            self._stage(queue, events[0], txn)
        except BaseException as error:
            if not isinstance(error, Rerun) or queue.alone:
                self.group.forget()  # No commit accounts for this attempt's reads, so they would stay cached.
            if operation is not None:
                operation.__exit__(type(error), error, None)
            raise
        if operation is not None:
            self._operations.append(operation)

    def _has_room(self, txn: SharedCommitMember) -> bool:
        return not self.closed and (not self._queues or self.group.fits(txn.draft))

    async def _wait_for_room(self, txn: SharedCommitMember) -> None:
        if self._waiting and not self.closed:
            await asyncio.sleep(0)  # Handlers that waited for the previous commit go first.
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

    def _stage(self, queue: KeyQueue, event: Stored, txn: SharedCommitMember) -> None:
        if queue.events[queue.staged] is not event:
            raise Rerun("an earlier event of the key has not committed")
        if not self.group.add(txn.draft):
            raise Rerun("another handler changed a key that this handler read")
        if not queue.staged:
            self._queues.append(queue)
            self._staged.set()
        queue.staged += 1

    async def flushed(self) -> None:
        """Return when the commit of the events that are staged now has succeeded or failed."""
        if self._queues:
            await self._ended.wait()

    async def run(self) -> NoReturn:
        """Keep committing the transactions of finished handlers in batches, until cancelled."""
        failures = 0
        while True:
            idle = asyncio.get_running_loop().call_later(_CACHE_S, self.group.forget)
            try:
                await self._staged.wait()
            finally:
                idle.cancel()
            await asyncio.sleep(0)  # Workers that are ready to run still join.
            self.closed = True
            events = [event for queue in self._queues for event in queue.events[: queue.staged]]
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
        function = self._transaction
        draft = self.group.draft
        wait_queues = self._binding.wait_queues
        if wait_queues is not None:
            updated = draft.reads.keys() & draft.puts.keys()
            if updated:
                wait_queues.count_attempt()
                await wait_queues.tickets.wait(updated)  # Otherwise a transaction on these keys could starve.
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
        for queue in self._queues:
            if error is None:
                alone = queue.alone  # This count applies to the events after the staged ones.
                for _ in range(queue.staged):
                    progress.done(queue)
                queue.alone = alone
            elif not isinstance(error, (Conflict, *OUTAGES)):
                queue.alone = queue.staged  # Find out whose writes the Store refuses.
            queue.staged = 0
            if not queue.busy:
                progress.release(queue)
        self.end_operations(error)
        self._queues.clear()
        self._staged.clear()
        self.closed = False
        self._committed()
        self._ended.set()
        self._ended.clear()

    def end_operations(self, error: BaseException | None) -> None:
        """Report the outcome of the group commit to the observers of each handler call in it."""
        for operation in self._operations:
            operation.__exit__(None if error is None else type(error), error, None)
        self._operations.clear()
