"""Runs a consumer group's handler for the events of one partition.

A `Fetcher` fills the lanes of `GroupProgress`. Workers take ready lanes and call the handler, and a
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
from msgspec.structs import astuple, replace

from coterie._core.concurrency.background import Background
from coterie._core.concurrency.threads import ATTEMPT_THREADS, AttemptThreads
from coterie._core.effects.outages import OUTAGES, is_outage, retry_during_outage
from coterie._core.effects.pages import Tries
from coterie._core.effects.supervisor import SUSPECT, Again, Failed
from coterie._core.kernel.runtime import Runtime
from coterie._core.ports.store import Commit
from coterie._core.telemetry.logs import unexpected
from coterie.errors import Conflict, Diverged, Overloaded, Parked, TooLarge

from .checkpoints import PARENT_POLL_S, EventExecution, ProgressCheckpoint, done_step, owed_keys
from .delegation import AssistantDied, delegate, is_on_a_thread
from .events import journal_of
from .fetching import Fetcher
from .handling import EventHandler, SplitBatch, Undecodable
from .partitions.groups import Ownership
from .progress import GroupProgress, KeyLane, events_of
from .publishing import Publisher
from .sharing import Rerun, SharedCommits

__all__ = ["Consumer"]

_log = logging.getLogger("coterie.topics")

_MANY_OUTAGES = 20
"""This many outages in a row take about a minute. Then the doctor reports work that has had an effect."""
_TICK_S = 1.0
"""While events are open, the cursor is saved and the handlers' time is checked so often."""
_MAX_RECORDS = 250
"""With so many new records in the journal, the cursor is saved early."""
_TURN_S = 0.005
"""After so long, workers give the event loop a turn: it has to renew the node's lease, too."""
_CANCEL_S = 0.25
"""How long a cancelled handler is waited for. One that lives longer cannot commit any more."""
_THREADS_S = 600.0
"""How long the thread of a handler may hold up a retry on another node, or the move of its partition."""
_HOLD_S = 300.0
"""The pause before an event that has diverged or killed its nodes is retried, if it has no dead letters."""
_STEADY = 16
"""After so many batches of the size that a handler has asked for, it gets a larger one."""
_HERE = ""
"""In place of an assistant's address: this node."""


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
        """What is done and open at this moment; None until that was loaded."""
        return None if self._dispatcher is None else self._dispatcher.progress

    async def run(self) -> None:
        """Handle events until cancelled. After an error, the next call starts from what the Store has."""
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
        await dispatcher.fetcher.reload(still_open)  # Until then, the cursor would say that they are done.
        self._dispatcher, dispatcher.finishing = dispatcher, self._finishing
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
    lane: KeyLane | None = None
    """While the handler runs: the lane of its event, or the first lane of its batch."""
    batch: Mapping[KeyLane, int] | None = None
    """How many events of each lane the batch has."""
    scope: EventExecution | None = None
    began: float = 0.0
    interrupted: Exception | None = None
    """Why the handler was cancelled."""
    threads: AttemptThreads = msgspec.field(default_factory=AttemptThreads)
    """The threads of first attempts, which have no `Execution` yet."""

    @property
    def has_threads(self) -> bool:
        """Whether a thread of its handler is running on this node."""
        built = None if self.scope is None else self.scope.built
        return self.threads.are_running or (built is not None and built.threads.are_running)


class _Refused(Exception):
    """The supervisor does not let the handler run."""

    def __init__(self, verdict: Again | Failed) -> None:
        super().__init__()
        self.verdict = verdict


class _Dispatcher:
    """Gives the events of a loaded `progress` to workers, until its consumer stops or starts again."""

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
        self._most = subscription.most
        self._fits = 0
        """How many batches in a row the handler has taken whole."""
        self._checkpoint = checkpoint
        self._commits = subscription.transaction is not None
        self._shared: SharedCommits | None = None
        if self._commits and not subscription.batches:
            self._shared = SharedCommits(runtime, handler, checkpoint, progress, self._dispatch)
        self._loop = asyncio.get_running_loop()
        self._monotonic = runtime.ports.clock.monotonic  # The loop's time may be in whole milliseconds.
        self._background = Background(runtime.ports.entropy.random)
        self._workers: dict[_Worker, asyncio.Task[None]] = {}
        self._slots: Counter[str] = Counter()
        """How much of `concurrency` is in use on each node: by workers, and by events that met an outage."""
        self._context = copy_context()
        """For new workers: they must not inherit the context variables of the worker that starts them."""
        self._dispatching = False
        self._turn_ends = 0.0
        self._ticker: asyncio.TimerHandle | None = None
        self._changed, self._save_due = asyncio.Event(), asyncio.Event()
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
        return (bool(asking) and any(await asyncio.gather(*asking))) or any(w.has_threads for w in workers)

    async def _cancel_workers(self) -> None:
        tasks = tuple(self._workers.values())
        for task in tasks:
            task.cancel()
        if tasks and (await asyncio.wait(tasks, timeout=_CANCEL_S))[1]:
            _log.warning("%s: a handler was cancelled, and still runs", self._subscription.name)

    async def _guarded(self, work: Callable[[], Awaitable[object]]) -> None:
        """Run `work`. After an outage it runs again by itself. Any other error ends `run`."""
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

    def _assistants(self) -> Sequence[str]:
        return self._owner.groups.assistants(self._owner) if self._subscription.delegates else ()

    def _dispatch(self) -> None:
        """React to a change in the lanes: read on, save, or start workers."""
        self.fetcher.wake()
        self._changed.set()
        if self._ticker is None and not self.finishing:
            self._ticker = self._loop.call_later(min(_TICK_S, self._subscription.timeout_s), self._tick)
        if len(self._checkpoint.journal.keys) >= self._save_at_records:
            self._save_due.set()
        if not self._dispatching:
            self._start_workers()

    def _start_workers(self) -> None:
        """Start one worker, and more in each turn of the event loop in which events still wait."""
        self._dispatching, self._turn_ends = False, 0.0
        if not self._has_work():
            return
        slots = self._slots
        for address in (_HERE, *self._assistants()):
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
        """Handle events until none is ready, one fails, or the turn is over."""
        try:
            if (failure := await self._attempt(worker)) is not None:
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
            if self.finishing or worker.lane is None:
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
        ATTEMPT_THREADS.set(threads := worker.threads)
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
        progress, owner, shared, journal = self.progress, self._owner, self._shared, self._checkpoint.journal
        call, time, handled = self._handler.call, self._loop.time, 0
        ended, monotonic = self._handler.meter.ended, self._monotonic
        began, suspects_below = monotonic(), self._checkpoint.suspects_below
        try:
            while progress.ready and not (self.finishing or worker.interrupted or (shared and shared.closed)):
                worker.began = time()
                if worker.began > self._turn_ends:
                    if self._turn_ends:
                        return
                    self._turn_ends = worker.began + _TURN_S
                lane = worker.lane = progress.ready.popleft()
                event = lane.events[lane.staged]
                scope = worker.scope = EventExecution(
                    journal, (event,), self._commits, self._subscription.repeatable
                )
                has_past = event.offset < suspects_below or event.offset in progress.begun
                if shared is not None and not has_past and shared.accepts(lane):
                    await shared.call(owner.partition, lane, scope)
                elif lane.staged:
                    lane.alone = lane.alone or 1
                    raise Rerun("the handler runs once the earlier events of its key have committed")
                else:
                    if has_past:
                        await self._resume(worker, lane, scope)
                    else:
                        await call(owner.partition, scope, 1)
                        if scope.built is not None:
                            await scope.built.end()
                    progress.done(lane)
                    handled += 1
                    if shared is not None:
                        shared.group.forget()
                progress.release(lane)
                ended((now := monotonic()) - began)
                began = now
        except BaseException:
            ended(monotonic() - began)
            raise
        finally:
            self._handler.count("handled", handled)

    async def _handle_once(self, worker: _Worker) -> None:
        """Handle one batch, or let an assistant handle one event."""
        progress = self.progress
        if progress.ready and not progress.ready[0].alone:
            await self._linger()
        if not self._has_work():
            return
        suspects = progress.ready[0].events[0].offset < self._checkpoint.suspects_below
        batch = worker.batch = progress.take_batch(1 if suspects else self._most)
        lane = worker.lane = next(iter(batch))
        events, journal = events_of(batch), self._checkpoint.journal
        keep = partial(self._keep_together, batch) if len(events) > 1 else None
        scope = worker.scope = EventExecution(
            journal, events, self._commits, self._subscription.repeatable, keep
        )
        if lane.batch is not None and not lane.batch.is_whole:
            raise _Refused(Failed(Tries(1), Parked("other events of its batch have been given up or lost")))
        worker.began, began = self._loop.time(), self._monotonic()
        try:
            await self._resume(worker, lane, scope)
        finally:
            self._handler.meter.ended(self._monotonic() - began)
        self._done(batch)
        self._fits += 1
        if self._fits > _STEADY:
            self._most = min(self._subscription.most, 2 * self._most)

    async def _keep_together(self, lanes: Mapping[KeyLane, int]) -> None:
        """Before the first effect of a batch, let the cursor say which events it has."""
        batch = next(iter(lanes)).batch or self.progress.keep_together(lanes)
        if not batch.is_saved:
            await self._checkpoint.write(self.progress)
            batch.is_saved = True

    async def _resume(self, worker: _Worker, lane: KeyLane, scope: EventExecution) -> None:
        """Call the handler for events that may have been begun before, unless the supervisor refuses."""
        owner, checkpoint, last = self._owner, self._checkpoint, scope.events[-1]
        is_suspect = last.offset < checkpoint.suspects_below
        new = not is_suspect and last.offset not in self.progress.begun
        execution = scope.open(new=new)
        worker.began = math.inf  # Its time does not run while it waits for other suspects.
        scope.batch = await retry_during_outage(partial(checkpoint.resume, last), self._random)
        await retry_during_outage(execution.load, self._random)
        if scope.batch and not self._subscription.batches:
            raise Diverged("this event stands for a batch, and the handler takes single events now")
        if self._commits and execution.pages.have_effects:
            raise Diverged("an earlier attempt has had effects, and the handler takes a transaction now")
        deaths = SUSPECT if is_suspect else int(lane.died or execution.pages.tries.deaths > 0)
        async with self._supervisor.admit(
            execution, self._subscription.retry, after=lane.after, deaths=deaths
        ) as verdict:
            worker.began, attempt = self._loop.time(), execution.pages.tries.failures + 1
            if verdict is not None:
                raise _Refused(verdict)
            lane.died = False
            if worker.address:
                execution.has_written = execution.in_doubt = True  # For all that this node knows.
                channel = self._channels[worker.address]
                await delegate(channel, owner, checkpoint, scope.events, attempt, new=new)
            else:
                await execution.run(partial(self._handler.call, owner.partition, scope, attempt))
            if deaths and not self._commits:  # The next suspect may kill the node before the cursor is saved.
                await owner.commit(await done_step(checkpoint.journal, scope.events).add_to(Commit()))

    async def _linger(self) -> None:
        """Wait until a batch is full, for up to `within_s`."""
        subscription, progress = self._subscription, self.progress
        with suppress(TimeoutError):
            async with asyncio.timeout(subscription.within_s):
                while progress.count < subscription.most and progress.load < 1:
                    self._changed.clear()
                    await self._changed.wait()

    def _done(self, lanes: Mapping[KeyLane, int]) -> None:
        progress = self.progress
        for lane, count in lanes.items():
            for _ in range(count):
                progress.done(lane)
            progress.release(lane)
            self._handler.count("handled", count)

    # Failures.

    async def _recover(self, worker: _Worker, error: BaseException) -> None:
        """Decide what becomes of the events whose handler has raised `error`."""
        lane, scope, worker.lane = worker.lane, worker.scope, None
        if lane is None or scope is None:
            raise error
        if scope.built is not None:
            scope.built.has_exited = True
        if worker.address and isinstance(worker.interrupted, TimeoutError):
            await self._wait_for_threads((worker,))
        lanes, events, rerun = worker.batch or {lane: 1}, scope.events, isinstance(error, Rerun)
        if self._shared is not None and not rerun:
            await self._shared.flushed()
            rerun = lane.events[0] is not events[0]  # An earlier event of the key has not committed.
        if await self._checkpoint.resolve(events, error):
            self._done(lanes)
            return
        if rerun or self._shorten(len(events), error):
            self._release(lanes)
            return
        self.progress.begun.add(events[-1].offset)
        if isinstance(error, AssistantDied):  # The next attempt counts that before it begins.
            lane.died, lane.after = True, None
            self.progress.fail(lane)
            self._release(lanes)
            return
        verdict = error.verdict if isinstance(error, _Refused) else await self._judge(lane, scope, error)
        execution = scope.open()
        if lane.batch is not None and lane.batch.is_whole and not execution.has_effects:
            await self._dissolve(lanes)
        is_unit = len(events) == 1 or lane.batch is not None
        if isinstance(verdict, Again) and (is_unit or verdict.tries.outages):
            lane.waiting = verdict.tries.outages >= _MANY_OUTAGES and execution.pages.have_effects
            self._retry(worker.address, lanes, verdict)
        elif isinstance(verdict, Failed) and is_unit:
            await self._give_up(lanes, verdict, has_effects=execution.has_effects)
        else:
            text = "%s: a batch failed; retrying each event alone: %r"
            _log.warning(text, self._subscription.name, error, exc_info=unexpected(error))
            for each, count in lanes.items():
                each.alone = count
            self._release(lanes)

    def _shorten(self, events: int, error: BaseException) -> bool:
        """Return whether a view gets fewer events instead. After an error it gets half, until one is left."""
        if events > 1 and self._subscription.gives == "stretch" and not _is_transient(error):
            error = SplitBatch(events // 2, is_usual=type(error) is TooLarge)
        if isinstance(error, SplitBatch):
            self._most, self._fits = error.events, 0 if error.is_usual else _STEADY
        return isinstance(error, SplitBatch)

    async def _dissolve(self, lanes: Iterable[KeyLane]) -> None:
        """Split a batch into single events again, since it has had no effect after all."""
        for lane in lanes:
            lane.batch = None
        await retry_during_outage(partial(self._checkpoint.write, self.progress), self._random)

    async def _judge(self, lane: KeyLane, scope: EventExecution, error: BaseException) -> Again | Failed:
        if type(error) is Conflict and self._subscription.gives == "stretch":
            error = Overloaded(error.message)  # A view must not lose an event to contention.
        policy = self._subscription.retry
        if len(scope.events) > 1 and lane.batch is None:  # Each event gets its own attempts.
            policy = replace(policy, attempts=1)
        gives_up = self._subscription.dead_letter is not None
        return await self._supervisor.judge(
            scope.open(),
            error,
            policy,
            after=lane.after,
            is_final=lambda each: gives_up and isinstance(each, Undecodable),
        )

    def _retry(self, address: str, lanes: Mapping[KeyLane, int], verdict: Again) -> None:
        """Retry after a pause.

        In an outage the events keep their slot meanwhile, which slows the consumer.
        """
        lane, slots = next(iter(lanes)), bool(verdict.tries.outages)

        def retry() -> None:
            self._slots[address] -= slots
            self._release(lanes)

        for each in lanes if lane.batch else (lane,):
            self.progress.fail(each)
        lane.after, lane.failures = verdict, verdict.tries.failures
        if slots and self._slots.total() == len(self._workers):  # Otherwise an event that waits has said so.
            _log.warning("%s waits for an outage to end: %r", self._subscription.name, verdict.error)
        elif not slots and verdict.error is not None:
            self._handler.failed(self._owner.partition, lane.events[0], verdict)
        self._slots[address] += slots
        self._loop.call_later(verdict.pause_s, retry)

    async def _give_up(self, lanes: Mapping[KeyLane, int], verdict: Failed, *, has_effects: bool) -> None:
        """Make dead letters of events. If the group has none, they hold up their keys until they succeed."""
        events, batch, (tries, error) = events_of(lanes), next(iter(lanes)).batch, astuple(verdict)
        if self._subscription.dead_letter is None:
            self._retry(_HERE, lanes, Again(_HOLD_S, Tries(max(1, tries.failures))))
            text = "%s: the event at offset %d cannot be handled: %s"
            _log.error(text, self._subscription.name, events[0].offset, error)
            return
        offset = journal_of(events[-1])
        journal = offset if batch or has_effects or offset != events[-1].offset else None
        if batch is not None:
            await retry_during_outage(
                partial(self._checkpoint.parked(offset).keep_batch, events), self._random
            )
        where, attempts = self._owner.partition, tries.failures + tries.deaths
        for event in events:
            self._handler.count("failed")
            commit = partial(self._checkpoint.commit_done, event, journal)
            give_up = partial(self._handler.give_up, where, event, attempts, error, commit, journal=journal)
            await retry_during_outage(give_up, self._random)  # The dead letters may have no room for it.
        for lane, count in lanes.items():
            self.progress.fail(lane)
            for _ in range(count):
                self.progress.done(lane)
        self._release(lanes)

    def _release(self, lanes: Iterable[KeyLane]) -> None:
        for lane in lanes:
            self.progress.release(lane)
        self._dispatch()

    # The clock.

    def _tick(self) -> None:
        self._ticker = None
        self._save_due.set()
        for worker, task in self._workers.items():
            self._supervise(worker, task)
        if self.progress.count:
            self._dispatch()

    def _supervise(self, worker: _Worker, task: asyncio.Task[None]) -> None:
        """Cancel a handler whose time is up, and let other keys pass a slow one."""
        if worker.lane is None:
            return
        subscription, took_s = self._subscription, self._loop.time() - worker.began
        if took_s >= _TICK_S and not subscription.batches:
            self.progress.stuck[worker.lane.key] = worker.lane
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
                await owed_keys(self._publisher, self._subscription.name, self._owner.partition)
            )
            self._dispatch()

    async def _keep_saving(self) -> NoReturn:
        while True:
            self._save_due.clear()
            await self._checkpoint.save(self.progress)
            self._save_at_records = len(self._checkpoint.journal.keys) + _MAX_RECORDS
            await self._save_due.wait()
