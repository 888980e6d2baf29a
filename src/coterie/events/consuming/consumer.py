"""Runs a consumer group's handler for the events of one partition.

A `Fetcher` fills the per-key queues of `GroupProgress`. Workers take ready queues and call the handler, and a
`ProgressCheckpoint` saves the progress. A worker handles events one after another, so a fast handler needs no
task or timer per event.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from contextvars import copy_context
from functools import partial
from typing import NoReturn

import msgspec
from msgspec.structs import replace

from coterie._core.concurrency.background import Background
from coterie._core.concurrency.threads import ATTEMPT_THREADS, AttemptThreads
from coterie._core.effects.outages import OUTAGES, is_outage, retry_during_outage
from coterie._core.effects.pages import Tries
from coterie._core.effects.supervisor import SUSPECT, Again, Failed
from coterie._core.kernel.runtime import Runtime
from coterie._core.ports.store import Commit
from coterie._core.telemetry.logs import unexpected
from coterie.errors import Conflict, Diverged, Overloaded, Parked, TooLarge

from ..events import journal_of
from ..partitions.groups import Ownership
from ..publishing.publisher import Publisher
from .checkpoints import PARENT_POLL_S, EventExecution, ProgressCheckpoint, done_step, keys_pending_in_parent
from .delegation import AssistantDied, delegate, is_on_a_thread
from .fetching import Fetcher
from .handling import EventHandler, SplitBatch, Undecodable
from .progress import GroupProgress, KeyQueue, events_of
from .shared_commits import Rerun, SharedCommits

__all__ = ["Consumer"]

_log = logging.getLogger("coterie.topics")

_MANY_OUTAGES = 20
"""After this many outage retries in a row (about a minute), the doctor reports a half-handled event."""
_TICK_S = 1.0
"""How often the cursor is saved and handler timeouts are checked, while any event is unfinished."""
_MAX_RECORDS = 250
"""The cursor is saved early once the journal has gained this many records."""
_TIME_SLICE_S = 0.005
"""Workers yield to the event loop after this long, so that other tasks such as lease renewal can run."""
_CANCEL_S = 0.25
"""How long to wait for a cancelled handler to exit."""
_THREADS_S = 600.0
"""How long the thread of a handler may hold up a retry on another node, or the move of its partition."""
_HOLD_S = 300.0
"""The retry delay for an event whose handler diverged or crashed its nodes, if dead letters are disabled."""
_GROW_AFTER_BATCHES = 16
"""A reduced batch size starts to grow again after this many successful batches."""
_LOCAL = ""
"""The address of a worker that runs the handler on this node rather than on a remote one."""


class Consumer:
    """Handles the events of the partition that `owner` owns."""

    def __init__(
        self, runtime: Runtime, owner: Ownership, handler: EventHandler, publisher: Publisher
    ) -> None:
        self._runtime = runtime
        self._owner = owner
        self._handler = handler
        self._publisher = publisher
        self._dispatcher: _Dispatcher | None = None
        self._finishing = self._has_loaded = False

    @property
    def progress(self) -> GroupProgress | None:
        """The group's in-memory progress in this partition, or None while it is not loaded."""
        return None if self._dispatcher is None else self._dispatcher.progress

    async def run(self) -> None:
        """Handle events until cancelled. After an error, the next call resumes from the saved progress."""
        await self._owner.settle()
        await self._publisher.routing.current()  # Another node may have added the partition.
        checkpoint = ProgressCheckpoint(self._runtime, self._owner, self._handler.subscription)
        progress, still_open = await checkpoint.load(self._publisher, first=not self._has_loaded)
        self._has_loaded = True
        dispatcher = _Dispatcher(
            self._runtime,
            self._owner,
            self._handler,
            self._publisher,
            checkpoint=checkpoint,
            progress=progress,
        )
        # Reload the open events first. A cursor saved without them would mark them as done.
        await dispatcher.fetcher.reload(still_open)
        self._dispatcher = dispatcher
        dispatcher.finishing = self._finishing
        try:
            await dispatcher.run()
        finally:
            self._dispatcher = None
            self._owner.doubt()

    async def finish(self, within_s: float) -> None:
        """Start no further handler, wait up to `within_s` for those that run, and save the cursor."""
        self._finishing = True
        if self._dispatcher is not None:
            await self._dispatcher.finish(within_s)


def _is_transient(error: BaseException) -> bool:
    return is_outage(error) or type(error) in {Conflict, SplitBatch}


class _Worker(msgspec.Struct, eq=False):
    """A task that calls the handler on the node at `address`."""

    address: str
    queue: KeyQueue | None = None
    """The per-key queue of the event being handled, or the first queue of the batch being handled."""
    batch: Mapping[KeyQueue, int] | None = None
    """For the batch being handled, how many events come from each per-key queue."""
    scope: EventExecution | None = None
    began: float = 0.0
    interrupted: Exception | None = None
    """Why the handler was cancelled."""
    threads: AttemptThreads = msgspec.field(default_factory=AttemptThreads)
    """Tracks the threads that the handler starts in a first attempt, before it has an `Execution`."""

    @property
    def has_threads(self) -> bool:
        """Whether a thread started by this worker's handler is still running on this node."""
        built = None if self.scope is None else self.scope.built
        return self.threads.are_running or (built is not None and built.threads.are_running)


class _Refused(Exception):
    """The handler was not called. `verdict` says whether to retry the event later or to give up."""

    def __init__(self, verdict: Again | Failed) -> None:
        super().__init__()
        self.verdict = verdict


class _Dispatcher:
    """Hands a partition's ready events to worker tasks, and deals with their failures and timeouts."""

    def __init__(
        self,
        runtime: Runtime,
        owner: Ownership,
        handler: EventHandler,
        publisher: Publisher,
        *,
        checkpoint: ProgressCheckpoint,
        progress: GroupProgress,
    ) -> None:
        subscription = handler.subscription
        self.progress = progress
        self.fetcher = Fetcher(publisher, owner.partition, progress, handler, self._dispatch)
        self.finishing = False
        self._owner = owner
        self._handler = handler
        self._publisher = publisher
        self._channels = runtime.channels
        self._supervisor = runtime.supervisor
        self._random = runtime.ports.entropy.random
        self._subscription = subscription
        self._batch_size = subscription.most
        self._successful_batches = 0
        """How many batches have succeeded since the batch size was last reduced."""
        self._checkpoint = checkpoint
        self._is_transactional = subscription.transaction is not None
        self._shared: SharedCommits | None = None
        if self._is_transactional and not subscription.batches:
            self._shared = SharedCommits(runtime, handler, checkpoint, progress, self._dispatch)
        self._loop = asyncio.get_running_loop()
        self._monotonic = runtime.ports.clock.monotonic  # The loop's time may be in whole milliseconds.
        self._background = Background(runtime.ports.entropy.random)
        self._workers: dict[_Worker, asyncio.Task[None]] = {}
        self._slots: Counter[str] = Counter()
        """The concurrency slots in use on each node: by workers, and by events waiting out an outage."""
        self._context = copy_context()
        """The context for new workers, which must not inherit the variables of the worker starting them."""
        self._dispatching = False
        self._slice_ends = 0.0
        self._ticker: asyncio.TimerHandle | None = None
        self._changed = asyncio.Event()
        self._save_due = asyncio.Event()
        self._save_at_records = _MAX_RECORDS
        self._ended: asyncio.Future[BaseException] = self._loop.create_future()

    async def run(self) -> NoReturn:
        tasks = {
            "reading": self.fetcher.follow,
            "rereading": self.fetcher.resume,
            "verifying": self.fetcher.keep_verifying,
            "releasing keys of": self._follow_parent,
            "saving": self._keep_saving,
        }
        if self._shared is not None:
            tasks["committing for"] = self._shared.run
        for what, work in tasks.items():
            name = f"{what} partition {self._owner.partition} of {self._subscription.name}"
            self._background.run(name, partial(self._guarded, work))
        self._dispatch()
        try:
            raise await self._ended
        finally:
            self.finishing = True
            if self._ticker is not None:
                self._ticker.cancel()
            if self._shared is not None:
                self._shared.end_operations(asyncio.CancelledError())
            # A second cancellation must not stop these before they have begun.
            await asyncio.shield(asyncio.gather(self._cancel_workers(), self._background.stop()))
            await self._wait_for_threads([each for each in self._workers if not each.address])

    async def finish(self, within_s: float) -> None:
        self.finishing = True
        with suppress(TimeoutError):
            async with asyncio.timeout(within_s):
                if self._workers:
                    await asyncio.wait(self._workers.values())
                if self._shared is not None:
                    await self._shared.flushed()
        # Any handler on another node may be on a thread.
        threaded = [task for worker, task in self._workers.items() if worker.has_threads or worker.address]
        await self._wait_for_threads(self._workers)
        if threaded:  # A handler whose thread has just returned must still record that its event is done.
            await asyncio.wait(threaded, timeout=_CANCEL_S)
        await self._cancel_workers()
        if not self._ended.done():
            await self._checkpoint.save(self.progress, last=True)

    async def _wait_for_threads(self, workers: Collection[_Worker]) -> None:
        """Wait for the threads of handlers. They cannot be stopped, and would overlap the next attempt."""
        until = self._loop.time() + _THREADS_S
        while self._loop.time() < until and await self._have_threads(workers):  # noqa: ASYNC110
            await asyncio.sleep(_CANCEL_S)

    async def _have_threads(self, workers: Collection[_Worker]) -> bool:
        asking = [
            is_on_a_thread(self._channels[each.address], self._owner, each.scope.events)
            for each in workers
            if each.address and each.scope is not None
        ]
        if asking and any(await asyncio.gather(*asking)):
            return True
        return any(worker.has_threads for worker in workers)

    async def _cancel_workers(self) -> None:
        tasks = tuple(self._workers.values())
        for task in tasks:
            task.cancel()
        if not tasks:
            return
        _, pending = await asyncio.wait(tasks, timeout=_CANCEL_S)
        if pending:
            _log.warning("%s: a handler was cancelled, and still runs", self._subscription.name)

    async def _guarded(self, work: Callable[[], Awaitable[object]]) -> None:
        """Run a background job. An outage makes `Background` restart it; other errors stop the dispatcher."""
        try:
            await work()
        except OUTAGES:
            raise
        except Exception as error:  # noqa: BLE001 - `run` raises it
            self._end(error)

    def _end(self, error: Exception) -> None:
        self.finishing = True
        if not self._ended.done():
            self._ended.set_result(error)

    # Workers.

    def _has_work(self) -> bool:
        return bool(self.progress.ready) and not self.finishing and not (self._shared and self._shared.closed)

    def _remote_workers(self) -> Sequence[str]:
        return self._owner.groups.remote_workers(self._owner) if self._subscription.delegates else ()

    def _dispatch(self) -> None:
        """React to a change in the event queues: wake the fetcher, schedule a save, and start workers."""
        self.fetcher.wake()
        self._changed.set()
        if self._ticker is None and not self.finishing:
            self._ticker = self._loop.call_later(min(_TICK_S, self._subscription.timeout_s), self._tick)
        if len(self._checkpoint.journal.keys) >= self._save_at_records:
            self._save_due.set()
        if not self._dispatching:
            self._start_workers()

    def _start_workers(self) -> None:
        """Start one worker, and more on each iteration of the event loop while events are still ready."""
        self._dispatching = False
        self._slice_ends = 0.0
        if not self._has_work():
            return
        slots = self._slots
        for address in (_LOCAL, *self._remote_workers()):
            free = self._subscription.concurrency - slots[address]
            for _ in range(min(free, max(1, slots[address] ** 2), len(self.progress.ready))):
                worker = _Worker(address)
                self._workers[worker] = self._loop.create_task(
                    self._work(worker), name="coterie-handler", context=self._context.copy()
                )
                slots[address] += 1
                self._dispatching = True
        if self._dispatching:
            self._loop.call_soon(self._start_workers)

    async def _work(self, worker: _Worker) -> None:
        """Handle events until none is ready, one fails, or it is time to yield to the event loop."""
        try:
            failure = await self._attempt(worker)
            if failure is not None:
                await self._recover(worker, failure)
        except Exception as error:  # noqa: BLE001 - `run` raises it
            self._end(error)
        finally:
            del self._workers[worker]
            self._slots[worker.address] -= 1
            self._dispatch()

    async def _attempt(self, worker: _Worker) -> BaseException | None:
        """Let a worker call the handler, and return the handler's error if there is one."""
        try:
            await self._handle(worker)
        except asyncio.CancelledError as cancelled:
            if self.finishing or worker.queue is None:
                raise
            while self._workers[worker].uncancel():  # It may have taken several timeouts to end.
                pass
            failure = worker.interrupted or RuntimeError("the handler has raised CancelledError")
            failure.__cause__ = cancelled  # Its traceback shows where the handler was.
            return failure
        except (GeneratorExit, KeyboardInterrupt):
            raise
        except BaseException as error:  # noqa: BLE001 - the program's own code runs here
            return error
        return None

    async def _handle(self, worker: _Worker) -> None:
        threads = worker.threads
        ATTEMPT_THREADS.set(threads)
        try:
            if self._subscription.batches or worker.address:
                await self._handle_once(worker)
            else:
                await self._handle_each(worker)
        except (Exception, asyncio.CancelledError) as error:
            if threads.are_running and worker.scope is not None:
                await worker.scope.open(new=True).wait_for_threads(threads, error)
            raise

    async def _handle_each(self, worker: _Worker) -> None:
        """Handle one event after the other on this node. This is the hot path."""
        progress = self.progress
        owner = self._owner
        shared = self._shared
        journal = self._checkpoint.journal
        call = self._handler.call
        time = self._loop.time
        handled = 0
        ended = self._handler.meter.ended
        monotonic = self._monotonic
        began = monotonic()
        suspects_below = self._checkpoint.suspects_below
        try:
            while progress.ready and not (self.finishing or worker.interrupted or (shared and shared.closed)):
                worker.began = time()
                if worker.began > self._slice_ends:
                    if self._slice_ends:
                        return
                    self._slice_ends = worker.began + _TIME_SLICE_S
                queue = worker.queue = progress.ready.popleft()
                event = queue.events[queue.staged]
                scope = worker.scope = EventExecution(
                    journal, (event,), self._is_transactional, self._subscription.repeatable
                )
                may_have_run = event.offset < suspects_below or event.offset in progress.begun
                if shared is not None and not may_have_run and shared.accepts(queue):
                    await shared.call(owner.partition, queue, scope)
                elif queue.staged:
                    queue.alone = queue.alone or 1
                    raise Rerun("the handler runs once the earlier events of its key have committed")
                else:
                    if may_have_run:
                        await self._resume(worker, queue, scope)
                    else:
                        await call(owner.partition, scope, 1)
                        if scope.built is not None:
                            await scope.built.end()
                    progress.done(queue)
                    handled += 1
                    if shared is not None:
                        shared.group.forget()
                progress.release(queue)
                now = monotonic()
                ended(now - began)
                began = now
        except BaseException:
            ended(monotonic() - began)
            raise
        finally:
            self._handler.count("handled", handled)

    async def _handle_once(self, worker: _Worker) -> None:
        """Handle one batch, or have a remote worker handle one event."""
        progress = self.progress
        if progress.ready and not progress.ready[0].alone:
            await self._linger()
        if not self._has_work():
            return
        suspects = progress.ready[0].events[0].offset < self._checkpoint.suspects_below
        batch = worker.batch = progress.take_batch(1 if suspects else self._batch_size)
        queue = worker.queue = next(iter(batch))
        events = events_of(batch)
        journal = self._checkpoint.journal
        keep = partial(self._keep_together, batch) if len(events) > 1 else None
        scope = worker.scope = EventExecution(
            journal, events, self._is_transactional, self._subscription.repeatable, keep
        )
        if queue.batch is not None and not queue.batch.is_whole:
            raise _Refused(Failed(Tries(1), Parked("other events of its batch have been given up or lost")))
        worker.began = self._loop.time()
        began = self._monotonic()
        try:
            await self._resume(worker, queue, scope)
        finally:
            self._handler.meter.ended(self._monotonic() - began)
        self._done(batch)
        self._successful_batches += 1
        if self._successful_batches > _GROW_AFTER_BATCHES:
            self._batch_size = min(self._subscription.most, 2 * self._batch_size)

    async def _keep_together(self, queues: Mapping[KeyQueue, int]) -> None:
        """Record a batch's offsets in the cursor before its first effect, so a retry gets the same batch."""
        batch = next(iter(queues)).batch or self.progress.keep_together(queues)
        if not batch.is_saved:
            await self._checkpoint.write(self.progress)
            batch.is_saved = True

    async def _resume(self, worker: _Worker, queue: KeyQueue, scope: EventExecution) -> None:
        """Load the journal of any earlier attempt, and call the handler if the retry policy allows it."""
        owner = self._owner
        checkpoint = self._checkpoint
        last = scope.events[-1]
        is_suspect = last.offset < checkpoint.suspects_below
        new = not is_suspect and last.offset not in self.progress.begun
        execution = scope.open(new=new)
        worker.began = math.inf  # The timeout is paused while other events suspected of crashes are run.
        scope.batch = await retry_during_outage(partial(checkpoint.resume, last), self._random)
        await retry_during_outage(execution.load, self._random)
        if scope.batch and not self._subscription.batches:
            raise Diverged("this event stands for a batch, and the handler takes single events now")
        if self._is_transactional and execution.pages.have_effects:
            raise Diverged("an earlier attempt has had effects, and the handler takes a transaction now")
        if is_suspect:
            deaths = SUSPECT
        elif queue.died or execution.pages.tries.deaths > 0:
            deaths = 1
        else:
            deaths = 0
        async with self._supervisor.admit(
            execution, self._subscription.retry, after=queue.after, deaths=deaths
        ) as verdict:
            worker.began = self._loop.time()
            attempt = execution.pages.tries.failures + 1
            if verdict is not None:
                raise _Refused(verdict)
            queue.died = False
            if worker.address:
                execution.has_written = execution.in_doubt = True  # The remote worker may write.
                channel = self._channels[worker.address]
                await delegate(channel, owner, checkpoint, scope.events, attempt, new=new)
            else:
                await execution.run(partial(self._handler.call, owner.partition, scope, attempt))
            if (
                deaths and not self._is_transactional
            ):  # The next suspect may kill the node before the cursor is saved.
                await owner.commit(await done_step(checkpoint.journal, scope.events).add_to(Commit()))

    async def _linger(self) -> None:
        """Wait until a batch is full, for up to `within_s`."""
        subscription = self._subscription
        progress = self.progress
        with suppress(TimeoutError):
            async with asyncio.timeout(subscription.within_s):
                while progress.count < subscription.most and progress.load < 1:
                    self._changed.clear()
                    await self._changed.wait()

    def _done(self, queues: Mapping[KeyQueue, int]) -> None:
        progress = self.progress
        for queue, count in queues.items():
            for _ in range(count):
                progress.done(queue)
            progress.release(queue)
            self._handler.count("handled", count)

    # Failures.

    async def _recover(self, worker: _Worker, error: BaseException) -> None:
        """Handle a failed attempt: retry its events, split their batch, or dead-letter them."""
        queue = worker.queue
        scope = worker.scope
        worker.queue = None
        if queue is None or scope is None:
            raise error
        if scope.built is not None:
            scope.built.has_exited = True
        if worker.address and isinstance(worker.interrupted, TimeoutError):
            await self._wait_for_threads((worker,))
        queues = worker.batch or {queue: 1}
        events = scope.events
        rerun = isinstance(error, Rerun)
        if self._shared is not None and not rerun:
            await self._shared.flushed()
            rerun = queue.events[0] is not events[0]  # An earlier event of the key has not committed.
        if await self._checkpoint.resolve(events, error):
            self._done(queues)
            return
        if rerun or self._reduce_batch_size(len(events), error):
            self._release(queues)
            return
        self.progress.begun.add(events[-1].offset)
        if isinstance(error, AssistantDied):  # The next attempt records the crash before it begins.
            queue.died = True
            queue.after = None
            self.progress.fail(queue)
            self._release(queues)
            return
        await self._retry_or_give_up(worker.address, queues, scope, error)

    async def _retry_or_give_up(
        self, address: str, queues: Mapping[KeyQueue, int], scope: EventExecution, error: BaseException
    ) -> None:
        """Apply the retry policy to a failed attempt. A batch without effects is retried event by event."""
        queue = next(iter(queues))
        if isinstance(error, _Refused):
            verdict = error.verdict
        else:
            verdict = await self._decide_retry(queue, scope, error)
        execution = scope.open()
        if queue.batch is not None and queue.batch.is_whole and not execution.has_effects:
            await self._split_batch(queues)
        is_indivisible = len(scope.events) == 1 or queue.batch is not None
        if isinstance(verdict, Again) and (is_indivisible or verdict.tries.outages):
            queue.waiting = verdict.tries.outages >= _MANY_OUTAGES and execution.pages.have_effects
            self._retry(address, queues, verdict)
        elif isinstance(verdict, Failed) and is_indivisible:
            await self._give_up(queues, verdict, has_effects=execution.has_effects)
        else:
            text = "%s: a batch failed; retrying each event alone: %r"
            _log.warning(text, self._subscription.name, error, exc_info=unexpected(error))
            for each, count in queues.items():
                each.alone = count
            self._release(queues)

    def _reduce_batch_size(self, events: int, error: BaseException) -> bool:
        """Reduce the batch size if `error` calls for it, and return whether it does.

        A failing `EventRange` is halved until the bad event is alone.
        """
        if events > 1 and self._subscription.gives == "range" and not _is_transient(error):
            error = SplitBatch(events // 2, is_usual=type(error) is TooLarge)
        if not isinstance(error, SplitBatch):
            return False
        self._batch_size = error.events
        self._successful_batches = 0 if error.is_usual else _GROW_AFTER_BATCHES
        return True

    async def _split_batch(self, queues: Iterable[KeyQueue]) -> None:
        """Split a batch into single events again, since it has had no effect after all."""
        for queue in queues:
            queue.batch = None
        await retry_during_outage(partial(self._checkpoint.write, self.progress), self._random)

    async def _decide_retry(
        self, queue: KeyQueue, scope: EventExecution, error: BaseException
    ) -> Again | Failed:
        if type(error) is Conflict and self._subscription.gives == "range":
            error = Overloaded(error.message)  # A view must not lose an event to contention.
        policy = self._subscription.retry
        if len(scope.events) > 1 and queue.batch is None:  # Each event gets its own attempts.
            policy = replace(policy, attempts=1)
        gives_up = self._subscription.dead_letter is not None
        return await self._supervisor.judge(
            scope.open(),
            error,
            policy,
            after=queue.after,
            is_final=lambda each: gives_up and isinstance(each, Undecodable),
        )

    def _retry(self, address: str, queues: Mapping[KeyQueue, int], verdict: Again) -> None:
        """Schedule a retry of failed events after the backoff.

        During an outage the events keep their concurrency slot meanwhile, which slows the consumer down.
        """
        queue = next(iter(queues))
        slots = 1 if verdict.tries.outages else 0

        def retry() -> None:
            self._slots[address] -= slots
            self._release(queues)

        failed = queues if queue.batch else (queue,)
        for each in failed:
            self.progress.fail(each)
        queue.after = verdict
        queue.failures = verdict.tries.failures
        if slots and self._slots.total() == len(self._workers):  # Only the first waiting event is logged.
            _log.warning("%s waits for an outage to end: %r", self._subscription.name, verdict.error)
        elif not slots and verdict.error is not None:
            self._handler.failed(self._owner.partition, queue.events[0], verdict)
        self._slots[address] += slots
        self._loop.call_later(verdict.pause_s, retry)

    async def _give_up(self, queues: Mapping[KeyQueue, int], verdict: Failed, *, has_effects: bool) -> None:
        """Dead-letter events. If dead letters are disabled, keep retrying them, which blocks their keys."""
        events = events_of(queues)
        batch = next(iter(queues)).batch
        tries = verdict.tries
        error = verdict.error
        if self._subscription.dead_letter is None:
            self._retry(_LOCAL, queues, Again(_HOLD_S, Tries(max(1, tries.failures))))
            text = "%s: the event at offset %d cannot be handled: %s"
            _log.error(text, self._subscription.name, events[0].offset, error)
            return
        offset = journal_of(events[-1])
        has_journal = batch is not None or has_effects or offset != events[-1].offset
        journal = offset if has_journal else None
        if batch is not None:
            await retry_during_outage(
                partial(self._checkpoint.parked(offset).keep_batch, events), self._random
            )
        where = self._owner.partition
        attempts = tries.failures + tries.deaths
        for event in events:
            self._handler.count("failed")
            commit = partial(self._checkpoint.commit_done, event, journal)
            give_up = partial(self._handler.give_up, where, event, attempts, error, commit, journal=journal)
            await retry_during_outage(give_up, self._random)  # The dead-letter outbox may be full.
        for queue, count in queues.items():
            self.progress.fail(queue)
            for _ in range(count):
                self.progress.done(queue)
        self._release(queues)

    def _release(self, queues: Iterable[KeyQueue]) -> None:
        for queue in queues:
            self.progress.release(queue)
        self._dispatch()

    # Periodic work.

    def _tick(self) -> None:
        self._ticker = None
        self._save_due.set()
        for worker, task in self._workers.items():
            self._supervise(worker, task)
        if self.progress.count:
            self._dispatch()

    def _supervise(self, worker: _Worker, task: asyncio.Task[None]) -> None:
        """Cancel a handler whose time is up, and let other keys pass a slow one."""
        if worker.queue is None:
            return
        subscription = self._subscription
        took_s = self._loop.time() - worker.began
        if took_s >= _TICK_S and not subscription.batches:
            self.progress.stuck[worker.queue.key] = worker.queue
        if took_s >= subscription.timeout_s:
            if worker.interrupted is not None:
                _log.error("%s: a handler ignores its cancellation, and blocks its key", subscription.name)
            worker.interrupted = TimeoutError(
                f"the handler did not end within {subscription.timeout_s:g} s, and was cancelled; "
                "raise timeout_s, or start a workflow for long work"
            )
        elif worker.address and not self._owner.groups.is_member(worker.address):
            worker.interrupted = AssistantDied(f"the node at {worker.address} has left the cluster")
        else:
            return
        worker.began = self._loop.time()  # It is cancelled again if its clean-up takes as long.
        task.cancel()

    async def _follow_parent(self) -> None:
        while self.progress.held:
            await asyncio.sleep(PARENT_POLL_S)
            self.progress.hold_only(
                await keys_pending_in_parent(self._publisher, self._subscription.name, self._owner.partition)
            )
            self._dispatch()

    async def _keep_saving(self) -> NoReturn:
        while True:
            self._save_due.clear()
            await self._checkpoint.save(self.progress)
            self._save_at_records = len(self._checkpoint.journal.keys) + _MAX_RECORDS
            await self._save_due.wait()
