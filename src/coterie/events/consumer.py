"""`Consumer`: runs a group's handler for the events of one partition.

A `Fetcher` fills the lanes of `Progress`. Workers take ready lanes and call the handler, and a `Checkpoint`
saves what is done. A worker handles one event after the other, so a quick handler costs no task and no timer.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from contextvars import copy_context
from functools import partial
from operator import attrgetter
from typing import NoReturn

import msgspec
from msgspec.structs import astuple

from ..errors import Conflict, Overloaded, Unavailable
from ..kernel import Runtime
from ..kernel.commits import fitting
from ..kernel.executions import OUTAGES, SUSPECT, Again, Failed, Tries, patiently
from ..kernel.partitions.groups import Ownership
from ..kernel.telemetry.logs import unexpected
from ..ports.background import Background
from .checkpoints import Checkpoint, EventExecution
from .delegation import delegate
from .fetching import Fetcher
from .handling import Handler, Undecodable
from .progress import Lane, Progress
from .publishing import Publisher
from .sharing import Rerun, SharedCommits
from .topic import BATCH_KEYS

__all__ = ["Consumer"]

_log = logging.getLogger("coterie.topics")

_TICK_S = 1.0
"""While events are open, the cursor is saved and the handlers' time is checked so often."""
_MAX_RECORDS = 250
"""With so many new records in the journal, the cursor is saved early."""
_TURN_S = 0.005
"""After so long, workers give the event loop a turn: it has to renew the node's lease, too."""
_CANCEL_S = 0.25
"""How long a cancelled handler is waited for. One that lives longer cannot commit any more."""
_HOLD_S = 300.0
"""How long an event waits that has diverged or killed its nodes, if it cannot become a dead letter."""
_HERE = ""
"""In place of an assistant's address: this node."""


class Consumer:
    """Handles the events of the partition that `owner` owns."""

    def __init__(self, runtime: Runtime, owner: Ownership, handler: Handler, publisher: Publisher) -> None:
        self._runtime = runtime
        self._owner = owner
        self._handler = handler
        self._publisher = publisher
        self._dispatcher: _Dispatcher | None = None
        self._finishing = self._has_loaded = False

    @property
    def progress(self) -> Progress | None:
        """What is done and open at this moment; None until that was loaded."""
        return None if self._dispatcher is None else self._dispatcher.progress

    async def run(self) -> None:
        """Handle events until cancelled. After an error, the next call starts from what the Store has."""
        await self._owner.settle()
        checkpoint = Checkpoint(self._runtime, self._owner, self._handler.subscription)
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


class _Worker(msgspec.Struct, eq=False):
    """A task that calls the handler on the node at `address`."""

    address: str
    lane: Lane | None = None
    """While the handler runs: the lane of its event, or the first lane of its batch."""
    batch: Mapping[Lane, int] | None = None
    """How many events of each lane the batch has."""
    scope: EventExecution | None = None
    began: float = 0.0
    interrupted: Exception | None = None
    """Why the handler was cancelled."""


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
        handler: Handler,
        publisher: Publisher,
        *,
        checkpoint: Checkpoint,
        progress: Progress,
    ) -> None:
        subscription = handler.subscription
        self.progress = progress
        self.fetcher = Fetcher(publisher, owner.partition, progress, handler, self._dispatch)
        self.finishing = False
        self._owner = owner
        self._handler = handler
        self._channels = runtime.channels
        self._supervisor = runtime.supervisor
        self._random = runtime.ports.entropy.random
        self._subscription = subscription
        self._most = subscription.most
        if subscription.keys_each:
            self._most = fitting(runtime.ports.store, each=subscription.keys_each, reserve=BATCH_KEYS)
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

    async def finish(self, within_s: float) -> None:
        self.finishing = True
        with suppress(TimeoutError):
            async with asyncio.timeout(within_s):
                if self._workers:
                    await asyncio.wait(self._workers.values())
                if self._shared is not None:
                    await self._shared.flushed()
        await self._cancel_workers()
        if not self._ended.done():
            await self._checkpoint.save(self.progress, last=True)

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
            if self._subscription.batches or worker.address:
                await self._handle_once(worker)
            else:
                await self._handle_each(worker)
        except asyncio.CancelledError as cancelled:
            if self.finishing or worker.lane is None:
                raise
            self._workers[worker].uncancel()
            failure = worker.interrupted or RuntimeError("the handler has raised CancelledError")
            failure.__cause__ = cancelled  # Its traceback shows where the handler was.
            return failure
        except (GeneratorExit, KeyboardInterrupt):
            raise
        except BaseException as error:  # noqa: BLE001 - the program's own code runs here
            return error
        return None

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
        events = [event for each, count in batch.items() for event in each.events[:count]]
        events.sort(key=attrgetter("offset"))
        journal, repeatable = self._checkpoint.journal, self._subscription.repeatable
        scope = worker.scope = EventExecution(journal, events, self._commits, repeatable)
        worker.began, began = self._loop.time(), self._monotonic()
        try:
            await self._resume(worker, lane, scope)
        finally:
            self._handler.meter.ended(self._monotonic() - began)
        self._done(batch)

    async def _resume(self, worker: _Worker, lane: Lane, scope: EventExecution) -> None:
        """Call the handler for events that may have been begun before, unless the supervisor refuses."""
        owner, checkpoint, last = self._owner, self._checkpoint, scope.events[-1]
        deaths = SUSPECT if last.offset < checkpoint.suspects_below else 0
        new = not deaths and last.offset not in self.progress.begun
        execution = scope.open(new=new)
        checkpoint.resume(last)
        worker.began = math.inf  # Its time does not run while it waits for other suspects.
        async with self._supervisor.admit(
            execution, self._subscription.retry, after=lane.after, deaths=deaths
        ) as verdict:
            worker.began, attempt = self._loop.time(), execution.pages.tries.failures + 1
            if verdict is not None:
                raise _Refused(verdict)
            if not worker.address:
                await execution.run(partial(self._handler.call, owner.partition, scope, attempt))
                return
            execution.has_written = execution.in_doubt = True  # For all that this node knows.
            await delegate(self._channels[worker.address], owner, checkpoint, scope.events, attempt, new=new)

    async def _linger(self) -> None:
        """Wait until a batch is full, for up to `within_s`."""
        subscription, progress = self._subscription, self.progress
        with suppress(TimeoutError):
            async with asyncio.timeout(subscription.within_s):
                while progress.count < subscription.most and progress.load < 1:
                    self._changed.clear()
                    await self._changed.wait()

    def _done(self, lanes: Mapping[Lane, int]) -> None:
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
        lanes, events, rerun = worker.batch or {lane: 1}, scope.events, isinstance(error, Rerun)
        if self._shared is not None and not rerun:
            await self._shared.flushed()
            rerun = lane.events[0] is not events[0]  # An earlier event of the key has not committed.
        if await self._checkpoint.resolve(events, error):
            self._done(lanes)
            return
        if rerun:
            self._release(lanes)
            return
        self.progress.begun.add(events[-1].offset)
        verdict = error.verdict if isinstance(error, _Refused) else await self._judge(lane, scope, error)
        if isinstance(verdict, Again) and (verdict.tries.outages or len(events) == 1):
            self._retry(worker.address, lanes, verdict)
        elif len(events) > 1:
            text = "%s: a batch failed; retrying each event alone: %r"
            _log.warning(text, self._subscription.name, error, exc_info=unexpected(error))
            for each, count in lanes.items():
                each.alone = count
            self._release(lanes)
        elif isinstance(verdict, Failed):
            await self._give_up(lane, verdict, has_effects=scope.open().has_effects)

    async def _judge(self, lane: Lane, scope: EventExecution, error: BaseException) -> Again | Failed:
        if type(error) is Conflict and self._subscription.gives == "events":
            error = Overloaded(error.message)  # A view must not lose an event to contention.
        policy = self._subscription.retry
        gives_up = self._subscription.dead_letter is not None
        return await self._supervisor.judge(
            scope.open(),
            error,
            policy,
            after=lane.after,
            is_final=lambda each: gives_up and isinstance(each, Undecodable),
        )

    def _retry(self, address: str, lanes: Mapping[Lane, int], verdict: Again) -> None:
        """Retry after a pause.

        In an outage the events keep their slot meanwhile, which slows the consumer.
        """
        lane, slots = next(iter(lanes)), bool(verdict.tries.outages)

        def retry() -> None:
            self._slots[address] -= slots
            self._release(lanes)

        self.progress.fail(lane)
        lane.after, lane.failures = verdict, verdict.tries.failures
        if slots and self._slots.total() == len(self._workers):  # Otherwise an event that waits has said so.
            _log.warning("%s waits for an outage to end: %r", self._subscription.name, verdict.error)
        elif not slots and verdict.error is not None:
            self._handler.failed(self._owner.partition, lane.events[0], verdict)
        self._slots[address] += slots
        self._loop.call_later(verdict.pause_s, retry)

    async def _give_up(self, lane: Lane, verdict: Failed, *, has_effects: bool) -> None:
        """Make a dead letter of an event. If the group has none, it holds up its key until it succeeds."""
        event, (tries, error) = lane.events[0], astuple(verdict)
        if self._subscription.dead_letter is None:
            self._retry(_HERE, {lane: 1}, Again(_HOLD_S, Tries(max(1, tries.failures))))
            _log.error(
                "%s: the event at offset %d cannot be handled: %s",
                self._subscription.name,
                event.offset,
                error,
            )
            return
        self._handler.count("failed")
        commit = partial(self._checkpoint.commit_done, event, keeps_journal=has_effects)
        attempts = tries.failures + tries.deaths
        await patiently(  # The dead letters may have no room for it.
            partial(
                self._handler.give_up,
                self._owner.partition,
                event,
                attempts,
                error,
                commit,
                has_journal=has_effects,
            ),
            self._random,
        )
        self.progress.fail(lane)
        self.progress.done(lane)
        self.progress.release(lane)

    def _release(self, lanes: Iterable[Lane]) -> None:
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
            worker.interrupted = Unavailable(f"the node at {worker.address} has left the cluster")
        else:
            return
        worker.began = self._loop.time()  # It is cancelled again if its clean-up takes as long.
        task.cancel()

    async def _keep_saving(self) -> NoReturn:
        while True:
            self._save_due.clear()
            await self._checkpoint.save(self.progress)
            self._save_at_records = len(self._checkpoint.journal.keys) + _MAX_RECORDS
            await self._save_due.wait()
