"""Runs a consumer group's handler for the events of one partition.

A `Fetcher` fills the per-key queues of `GroupProgress`. This module starts tasks for the ready queues,
enforces their timeouts, and has a `ProgressCheckpoint` save the progress. Each task follows `delivery`.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from contextvars import copy_context
from functools import partial
from typing import NoReturn

from coterie._core.concurrency.background import Background, FailingTask
from coterie._core.effects.outages import OUTAGES, as_failure
from coterie._core.effects.selection import always_retried
from coterie._core.effects.stalls import StalledWork, stalled_tasks
from coterie._core.kernel.runtime import Runtime
from coterie.errors import Conflict

from ..external.consumer_groups import GroupMember
from ..partitions.groups import Ownership
from ..publishing.publisher import Publisher
from .checkpoints import PARENT_POLL_S, ProgressCheckpoint, keys_pending_in_parent
from .delivery import Deliverer, HandlerTask, SlowCall
from .failures import FailureHandler
from .fetching import Fetcher
from .handling import EventHandler
from .progress import GroupProgress

_log = logging.getLogger("coterie.topics")

_TICK_S = 1.0
"""How often the cursor is saved and handler timeouts are checked, while any event is unfinished."""
_MAX_RECORDS = 250
"""The cursor is saved early once the journal has gained this many records."""
_CANCEL_S = 0.25
"""How long to wait for a cancelled handler to exit."""
_THREADS_S = 600.0
"""How long the thread of a handler may hold up the move of its partition."""


class Consumer:
    """Handles the events of the partition that `owner` owns. `member` is its group on a broker, if any."""

    def __init__(
        self,
        runtime: Runtime,
        owner: Ownership,
        handler: EventHandler,
        publisher: Publisher,
        member: GroupMember | None,
    ) -> None:
        self._member = member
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

    def stalled(self) -> Iterator[StalledWork]:
        """Yield the subscription if an event waits without using attempts, or if reading keeps failing."""
        if self._dispatcher is None:
            return
        subscription = self._handler.subscription
        name = f"the subscription {subscription.name}"
        command = ("topics", "TARGET", subscription.topic.name)
        stall = self._dispatcher.progress.stall
        if stall is not None:
            yield StalledWork(name, stall, command)
        failing = [each._replace(name=name) for each in self._dispatcher.failing_jobs()]
        yield from stalled_tasks(failing, self._runtime.ports.clock.time(), *command)

    async def run(self) -> None:
        """Handle events until cancelled. After an error, the next call resumes from the saved progress."""
        await self._owner.settle()
        await self._publisher.routing.current()  # Another node may have added the partition.
        checkpoint = ProgressCheckpoint(self._runtime, self._owner, self._handler.subscription)
        if self._member is not None:
            assignment = await self._member.assignment_of(self._handler.subscription, self._owner.partition)
            checkpoint.on_saved = assignment.report
        progress, still_open = await checkpoint.load(self._publisher, first=not self._has_loaded)
        self._has_loaded = True
        if self._member is not None:  # Before any handler runs, or a foreign offset could apply twice.
            await self._member.commit()
        dispatcher = _Dispatcher(self._runtime, self._handler, self._publisher, checkpoint, progress)
        # Reload the open events first. A cursor saved without them would mark them as done.
        await dispatcher.fetcher.reload(still_open)
        self._dispatcher = dispatcher
        dispatcher.deliverer.finishing = self._finishing
        try:
            await dispatcher.run()
        finally:
            self._dispatcher = None
            self._owner.doubt()

    def on_replay(self) -> None:
        """Look for replayed dead letters in the Store. A consumer that is still loading does so anyway."""
        if self._dispatcher is not None:
            self._dispatcher.on_replay()

    async def finish(self, within_s: float) -> None:
        """Start no further handler, wait up to `within_s` for those that run, and save the cursor."""
        self._finishing = True
        if self._dispatcher is not None:
            await self._dispatcher.finish(within_s)


class _Dispatcher:
    """Runs the tasks of one partition, from a load of its progress until an error or a handover."""

    def __init__(
        self,
        runtime: Runtime,
        handler: EventHandler,
        publisher: Publisher,
        checkpoint: ProgressCheckpoint,
        progress: GroupProgress,
    ) -> None:
        self._partition = checkpoint.owner.partition
        self.progress = progress
        save = partial(checkpoint.write, progress)
        self.fetcher = Fetcher(
            publisher, self._partition, progress, handler, fetched=self._dispatch, save=save
        )
        self.deliverer = Deliverer(runtime, handler, checkpoint, progress, self._dispatch)
        self._failures = FailureHandler(runtime, self.deliverer, self._dispatch)
        self._shared = self.deliverer.shared
        self._publisher = publisher
        self._subscription = handler.subscription
        self._threads = handler.threads
        self._checkpoint = checkpoint
        self._attempts = runtime.attempts
        self._loop = asyncio.get_running_loop()
        self._background = Background(runtime.ports.entropy.random)
        self._tasks: dict[HandlerTask, asyncio.Task[None]] = {}
        self._context = copy_context()
        """The context for new tasks, which must not inherit the variables of the task that starts them."""
        self._dispatching = False
        self._ticker: asyncio.TimerHandle | None = None
        self._save_due = asyncio.Event()
        self._save_at_records = _MAX_RECORDS
        self._ended: asyncio.Future[BaseException] = self._loop.create_future()

    def failing_jobs(self) -> list[FailingTask]:
        return self._background.failing()

    async def run(self) -> NoReturn:
        jobs = {
            "reading": self.fetcher.follow,
            "rereading": self.fetcher.resume,
            "releasing keys of": self._follow_parent,
            "saving": self._keep_saving,
        }
        if self._publisher.external is None:
            jobs["verifying"] = self.fetcher.keep_verifying
        if self._shared is not None:
            jobs["committing for"] = self._shared.run
        for what, work in jobs.items():
            name = f"{what} partition {self._partition} of {self._subscription.name}"
            self._background.run(name, partial(self._guarded, work))
        self._dispatch()
        try:
            raise await self._ended
        finally:
            self.deliverer.finishing = True
            if self._ticker is not None:
                self._ticker.cancel()
            if self._shared is not None:
                self._shared.end_operations(asyncio.CancelledError())
            # A second cancellation must not stop these before they have begun.
            await asyncio.shield(asyncio.gather(self._cancel_tasks(), self._background.stop()))
            await self._wait_for_threads()

    async def finish(self, within_s: float) -> None:
        self.deliverer.finishing = True
        with suppress(TimeoutError):
            async with asyncio.timeout(within_s):
                if self._tasks:
                    await asyncio.wait(self._tasks.values())
                if self._shared is not None:
                    await self._shared.flushed()
        threaded = [running for task, running in self._tasks.items() if task.has_threads]
        await self._wait_for_threads()
        if threaded:  # A handler whose thread has just returned must still record that its event is done.
            await asyncio.wait(threaded, timeout=_CANCEL_S)
        await self._cancel_tasks()
        if not self._ended.done():
            with suppress(Conflict):  # A failover has lost commits, so the stored cursor is the right one.
                await self._checkpoint.save(self.progress, last=True)

    async def _wait_for_threads(self) -> None:
        """Wait for the threads of handlers. They cannot be stopped, and would overlap the next attempt."""
        until = self._loop.time() + _THREADS_S
        while self._loop.time() < until and any(task.has_threads for task in self._tasks):  # noqa: ASYNC110
            await asyncio.sleep(_CANCEL_S)

    async def _cancel_tasks(self) -> None:
        tasks = tuple(self._tasks.values())
        for task in tasks:
            task.cancel()
        if not tasks:
            return
        _, pending = await asyncio.wait(tasks, timeout=_CANCEL_S)
        if pending:
            _log.warning("%s: a handler was cancelled, but is still running", self._subscription.name)

    async def _guarded(self, work: Callable[[], Awaitable[object]]) -> None:
        """Run a background job. An outage makes `Background` restart it; other errors stop the dispatcher."""
        try:
            await work()
        except OUTAGES:
            raise
        except Exception as error:  # noqa: BLE001 - `run` raises it
            self._end(error)

    def _end(self, error: Exception) -> None:
        self.deliverer.finishing = True
        if not self._ended.done():
            self._ended.set_result(error)

    # The tasks that call the handler.

    def _dispatch(self) -> None:
        """React to a change in the event queues: wake the fetcher, schedule a save, and start tasks."""
        self.fetcher.wake()
        self.deliverer.changed.set()
        if self._ticker is None and not self.deliverer.finishing:
            self._ticker = self._loop.call_later(min(_TICK_S, self._subscription.timeout_s), self._tick)
        if len(self._checkpoint.journal.keys) >= self._save_at_records:
            self._save_due.set()
        if not self._dispatching:
            self._start_tasks()

    def _start_tasks(self) -> None:
        """Start one task, and more on each iteration of the event loop while events are still ready."""
        self._dispatching = False
        self.deliverer.end_time_slice()
        if not self.deliverer.has_work() or self.deliverer.awaiting_threads:
            return
        used = len(self._tasks) + self._failures.held_slots
        # Only one task of a partition waits for a thread, so that the partitions take turns.
        wanted = max(1, used**2) if self._threads is None else 1
        for _ in range(min(wanted, self._subscription.concurrency - used, len(self.progress.ready))):
            task = HandlerTask()
            context = self._context.copy()
            self._tasks[task] = self._loop.create_task(
                self._work(task), name="coterie-handler", context=context
            )
            self._dispatching = True
        if self._dispatching:
            self._loop.call_soon(self._start_tasks)

    async def _work(self, task: HandlerTask) -> None:
        try:
            try:
                failure = await self._attempt(task)
            finally:
                task.has_returned = True
                self._stop_watching(task)
            if failure is not None:
                await self._failures.recover(task, failure)
        except Exception as error:  # noqa: BLE001 - `run` raises it
            self._end(error)
        finally:
            del self._tasks[task]
            self._dispatch()

    async def _attempt(self, task: HandlerTask) -> BaseException | None:
        """Deliver events, and return the handler's error if there is one."""
        try:
            await self.deliverer.deliver(task)
        except asyncio.CancelledError as cancelled:
            if self.deliverer.finishing or task.queue is None:
                raise
            while self._tasks[task].uncancel():  # It may have taken several timeouts to end.
                pass
            failure: BaseException = task.interrupted or RuntimeError("the handler raised CancelledError")
            failure.__cause__ = cancelled  # Its traceback shows where the handler was.
            return failure
        except BaseException as error:
            failure = as_failure(error)
            if isinstance(failure, (GeneratorExit, KeyboardInterrupt)):
                raise
            return failure
        return None

    # Periodic work.

    def _tick(self) -> None:
        self._ticker = None
        self._save_due.set()
        for task in self._tasks:
            self._supervise(task)
        if self.progress.count:
            self._dispatch()

    def _supervise(self, task: HandlerTask) -> None:
        """Cancel a handler whose time is up, and let other keys pass a slow one."""
        if task.queue is None:
            return
        subscription = self._subscription
        took_s = self._loop.time() - task.began
        if task.watched is not None and task.watched.scope is not task.scope:
            self._stop_watching(task)
        if took_s >= min(_TICK_S, subscription.timeout_s) and task.watched is None and not task.has_returned:
            task.watched = SlowCall(self.deliverer.handler, task, self._tasks[task])
            self._attempts.begin(task.watched)
        if took_s >= _TICK_S and not subscription._batches:
            self.progress.stuck[task.queue.key] = task.queue
        if took_s < subscription.timeout_s:
            return
        if task.interrupted is not None:
            _log.error("%s: a handler is ignoring its cancellation, and blocking its key", subscription.name)
        timeout = TimeoutError(
            f"the handler did not end within {subscription.timeout_s:g} s, and was cancelled; "
            "raise timeout_s, or start a workflow for long work"
        )
        task.interrupted = always_retried(timeout)
        task.began = self._loop.time()  # It is cancelled again if its clean-up takes as long.
        self._tasks[task].cancel()

    def _stop_watching(self, task: HandlerTask) -> None:
        if task.watched is not None:
            self._attempts.end(task.watched, has_failed=task.interrupted is not None)
            task.watched = None

    async def _follow_parent(self) -> None:
        while self.progress.held:
            await asyncio.sleep(PARENT_POLL_S)
            self.progress.hold_only(
                await keys_pending_in_parent(self._publisher, self._subscription.name, self._partition)
            )
            self._dispatch()

    def on_replay(self) -> None:
        self._checkpoint.replays.may_have_new = True
        self._save_due.set()

    async def _keep_saving(self) -> NoReturn:
        while True:
            self._save_due.clear()
            await self._checkpoint.save(self.progress)
            self._save_at_records = len(self._checkpoint.journal.keys) + _MAX_RECORDS
            if self._checkpoint.replays.may_have_new:
                await self._checkpoint.load_replays(self.progress)
                self._dispatch()
            await self._save_due.wait()
