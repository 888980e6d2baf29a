"""The path of an event from its key's queue to its handler, until the event is done.

`Deliverer.deliver` reads from top to bottom. Any exception ends the path, and `failures` then decides what
becomes of the events that the `HandlerTask` still holds.
"""

import asyncio
import math
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial

import msgspec

from coterie._core.concurrency.thread_slots import SlotQueue
from coterie._core.concurrency.threads import ATTEMPT_THREADS, AttemptThreads
from coterie._core.effects.attempts import AttemptName, WatchedAttempt
from coterie._core.effects.outages import retry_during_outage
from coterie._core.effects.pages import Tries
from coterie._core.effects.supervisor import SUSPECT, Again, Failed
from coterie._core.kernel.runtime import Runtime
from coterie._core.ports.store import Commit
from coterie.errors import Diverged, Parked

from .checkpoints import EventExecution, ProgressCheckpoint, done_step
from .handling import EventHandler, SplitBatch
from .old_digests import matching_old_digests
from .progress import GroupProgress, KeyQueue, events_of
from .shared_commits import Rerun, SharedCommits

_TIME_SLICE_S = 0.005
"""Handlers yield to the event loop after this long, so that other tasks such as lease renewal can run."""
_GROW_AFTER_BATCHES = 16
"""A reduced batch size starts to grow again after this many successful batches."""


class HandlerTask(msgspec.Struct, eq=False):
    """The state of an asyncio task that calls the handler."""

    queue: KeyQueue | None = None
    """The per-key queue of the event being handled, or the first queue of the batch being handled."""
    batch: Mapping[KeyQueue, int] | None = None
    """For the batch being handled, how many events come from each per-key queue."""
    scope: EventExecution | None = None
    began: float = 0.0
    interrupted: Exception | None = None
    """Why the handler was cancelled."""
    watched: SlowCall | None = None
    has_returned: bool = False
    """Whether the task will call the handler no more."""
    threads: AttemptThreads = msgspec.field(default_factory=AttemptThreads)
    """Tracks the threads that the handler starts in a first attempt, before it has an `Execution`."""

    @property
    def has_threads(self) -> bool:
        """Whether a thread started by this task's handler is still running."""
        built = None if self.scope is None else self.scope.built
        return self.threads.are_running or (built is not None and built.threads.are_running)


class SlowCall(WatchedAttempt):
    """A call of a handler that has lasted long enough to be watched."""

    def __init__(self, handler: EventHandler, task: HandlerTask, running: asyncio.Task[None]) -> None:
        built = None if task.scope is None else task.scope.built
        threads = built.threads if built is not None and built.threads.are_running else task.threads
        super().__init__(running, threads, task.began)
        self.scope: EventExecution | None = task.scope
        self.is_plain: bool = handler.threads is not None
        self.takes_slot: bool = self.is_plain
        self._handler = handler

    @property
    def name(self) -> AttemptName:
        subscription = self._handler.subscription
        command = ("topics", "TARGET", subscription.topic.name)
        return AttemptName(self._handler.title, f"the subscription {subscription.name}", command)

    @property
    def deadline(self) -> float:
        return self.began + self._handler.subscription.timeout_s


class Refused(Exception):
    """The handler was not called. `verdict` says whether to retry the event later or to give up."""

    def __init__(self, verdict: Again | Failed) -> None:
        super().__init__()
        self.verdict = verdict


class Deliverer:
    """Delivers the ready events of one partition. It calls `dispatch` when more tasks may be needed."""

    def __init__(
        self,
        runtime: Runtime,
        handler: EventHandler,
        checkpoint: ProgressCheckpoint,
        progress: GroupProgress,
        dispatch: Callable[[], None],
    ) -> None:
        subscription = handler.subscription
        self.handler: EventHandler = handler
        self.checkpoint: ProgressCheckpoint = checkpoint
        self.progress: GroupProgress = progress
        self.finishing: bool = False
        """Whether the consumer is stopping, so that no further event may be taken."""
        self.awaiting_threads: int = 0
        """How many tasks are waiting for a slot in the pool of threads."""
        self.changed: asyncio.Event = asyncio.Event()
        """Set when events may have arrived for a batch that is still filling."""
        self.shared: SharedCommits | None = None
        self._is_transactional = subscription._transaction is not None
        if self._is_transactional and not subscription._batches:
            self.shared = SharedCommits(runtime, handler, checkpoint, progress, dispatch)
        self._subscription = subscription
        self._threads = handler.threads
        self._partition = checkpoint.owner.partition
        self._dispatch = dispatch
        self._supervisor = runtime.supervisor
        self._random = runtime.ports.entropy.random
        self._time = asyncio.get_running_loop().time
        self._monotonic = runtime.ports.clock.monotonic  # The loop's time may be in whole milliseconds.
        self._slice_ends = 0.0
        self._batch_size = subscription.most
        self._successful_batches = 0
        """How many batches have succeeded since the batch size was last reduced."""

    def has_work(self) -> bool:
        """Return whether an event may be taken now."""
        return bool(self.progress.ready) and not self.finishing and not (self.shared and self.shared.closed)

    async def deliver(self, task: HandlerTask) -> None:
        """Deliver one batch, or single events until none is ready or it is time to yield."""
        if self._subscription._batches:
            await self._linger()
        if self._threads is not None:
            await self._acquire_thread(self._threads)
        ATTEMPT_THREADS.set(task.threads)
        try:
            if self._subscription._batches:
                await self._deliver_batch(task)
            else:
                await self._deliver_events(task)
        except (Exception, asyncio.CancelledError) as error:
            if task.threads.are_running and task.scope is not None:
                await task.scope.open(new=True).wait_for_threads(task.threads, error)
            raise
        finally:
            if self._threads is not None:
                self._threads.release()

    async def _acquire_thread(self, threads: SlotQueue) -> None:
        """Wait for a thread before taking an event, so that the wait does not count against its timeout."""
        self.awaiting_threads += 1
        try:
            await threads.acquire(self.handler.title)
        finally:
            self.awaiting_threads -= 1
        self.end_time_slice()
        asyncio.get_running_loop().call_soon(self._dispatch)  # The next task may now join the queue.

    # Single events.

    async def _deliver_events(self, task: HandlerTask) -> None:
        """Deliver one event after the other, so that a fast handler needs no task or timer for each."""
        handled = 0
        try:
            while self.has_work() and not task.interrupted and self._is_within_time_slice(task):
                queue = task.queue = self.progress.ready.popleft()
                began = self._monotonic()
                try:
                    handled += await self._deliver_event(task, queue)
                finally:
                    self.handler.meter.ended(self._monotonic() - began)
                self.progress.release(queue)
                if self._threads is not None:  # Other work may be waiting for the slot.
                    return
        finally:
            self.handler.count("handled", handled)

    async def _deliver_event(self, task: HandlerTask, queue: KeyQueue) -> bool:
        """Deliver a queue's next event. Return True if it is done, and False if it awaits a group commit."""
        event = queue.events[queue.staged]
        scope = task.scope = EventExecution(
            self.checkpoint.journal, (event,), self._is_transactional, self._subscription.repeatable
        )
        may_have_run = event.offset in self.checkpoint.suspects or event.offset in self.progress.begun
        if self.shared is not None and not may_have_run and self.shared.accepts(queue):
            await self.shared.call(self._partition, queue, scope)
            return False
        if queue.staged:
            queue.alone = queue.alone or 1
            raise Rerun("the handler must wait until the earlier events of its key have committed")
        if may_have_run:
            await self._resume(task, queue, scope)
        else:
            await self.handler.call(self._partition, scope, 1)
            if scope.built is not None:
                await scope.built.end()
        self.progress.done(queue)
        if self.shared is not None:
            self.shared.group.forget()
        return True

    async def _resume(self, task: HandlerTask, queue: KeyQueue, scope: EventExecution) -> None:
        """Load the journal of any earlier attempt, and call the handler if the retry policy allows it."""
        checkpoint = self.checkpoint
        last = scope.events[-1]
        is_suspect = last.offset in checkpoint.suspects
        execution = scope.open(new=not is_suspect and last.offset not in self.progress.begun)
        task.began = math.inf  # The timeout is paused while other events suspected of crashes are run.
        scope.batch = await retry_during_outage(partial(checkpoint.resume, last), self._random)
        await retry_during_outage(execution.load, self._random)
        if scope.batch and not self._subscription._batches:
            raise Diverged(
                "an earlier attempt handled this event in a batch, but the handler now takes single events"
            )
        if self._is_transactional and execution.pages.have_effects:
            raise Diverged("an earlier attempt had effects, but the handler now takes a transaction")
        deaths = SUSPECT if is_suspect else min(1, execution.pages.tries.deaths)
        if last.offset in self.progress.replaying:  # The cursor does not count a replay's crashes.
            deaths = 1
        policy = self._subscription.retry
        async with self._supervisor.admit(execution, policy, after=queue.after, deaths=deaths) as verdict:
            task.began = self._time()
            if verdict is not None:
                raise Refused(verdict)
            attempt = execution.pages.tries.failures + 1
            takes_events = self._subscription._gives in {"event", "event batch"}
            with matching_old_digests(execution.pages.records if takes_events else (), attempt):
                await execution.run(partial(self.handler.call, self._partition, scope, attempt))
            # The next suspect may kill the node before the cursor is saved.
            if deaths and not self._is_transactional:
                done = await done_step(checkpoint.journal, scope.events).add_to(Commit())
                await checkpoint.owner.commit(done)

    def _is_within_time_slice(self, task: HandlerTask) -> bool:
        task.began = self._time()
        if not self._slice_ends:
            self._slice_ends = task.began + _TIME_SLICE_S
        return task.began <= self._slice_ends

    def end_time_slice(self) -> None:
        """Record that the event loop has had a turn. The next event begins a new time slice."""
        self._slice_ends = 0.0

    # Batches.

    async def _linger(self) -> None:
        """Wait until a batch is full, for up to `within_s`."""
        progress = self.progress
        first = progress.ready[0] if progress.ready else None
        if first is None or first.alone or first.events[0].offset in progress.begun:
            return
        with suppress(TimeoutError):
            async with asyncio.timeout(self._subscription.within_s):
                while progress.count < self._subscription.most and progress.load < 1:
                    self.changed.clear()
                    await self.changed.wait()

    async def _deliver_batch(self, task: HandlerTask) -> None:
        if not self.has_work():
            return
        is_suspect = self.progress.ready[0].events[0].offset in self.checkpoint.suspects
        batch = task.batch = self.progress.take_batch(1 if is_suspect else self._batch_size)
        queue = task.queue = next(iter(batch))
        events = events_of(batch)
        keep = partial(self._keep_together, batch) if len(events) > 1 else None
        scope = task.scope = EventExecution(
            self.checkpoint.journal, events, self._is_transactional, self._subscription.repeatable, keep
        )
        if queue.batch is not None and not queue.batch.is_whole:
            raise Refused(
                Failed(Tries(1), Parked("other events of its batch became dead letters or were lost"))
            )
        began = self._monotonic()
        try:
            await self._resume(task, queue, scope)
        finally:
            self.handler.meter.ended(self._monotonic() - began)
        self.mark_done(batch)
        self._successful_batches += 1
        if self._successful_batches > _GROW_AFTER_BATCHES:
            self._batch_size = min(self._subscription.most, 2 * self._batch_size)

    async def _keep_together(self, queues: Mapping[KeyQueue, int]) -> None:
        """Record a batch's offsets in the cursor before its first effect, so a retry gets the same batch."""
        batch = next(iter(queues)).batch or self.progress.keep_together(queues)
        if not batch.is_saved:
            await self.checkpoint.write(self.progress)
            batch.is_saved = True

    def reduce_batch_size(self, split: SplitBatch) -> None:
        """Use smaller batches for a while."""
        self._batch_size = split.events
        self._successful_batches = 0 if split.is_usual else _GROW_AFTER_BATCHES

    def mark_done(self, queues: Mapping[KeyQueue, int]) -> None:
        """Mark the given number of events at the front of each queue as handled."""
        for queue, count in queues.items():
            for _ in range(count):
                self.progress.done(queue)
            self.progress.release(queue)
            self.handler.count("handled", count)
