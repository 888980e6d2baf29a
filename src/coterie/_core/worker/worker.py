"""Puts the parts of a node's worker together, starts and stops them, and routes hints to them."""

import asyncio
from collections.abc import Awaitable, Mapping
from contextlib import AbstractContextManager, suppress
from contextvars import copy_context
from functools import partial
from typing import NoReturn, Protocol, cast

from ..cluster.membership import MembershipBlock
from ..concurrency.background import Background, cancel_and_wait
from ..errors import Conflict, InvalidConfiguration
from ..ports.context import CURRENT
from ..replay.definition import Definitions
from ..runs import transitions
from ..runs.client import Runs
from ..runs.hints import RUN_CHANGED, RUN_READY, TIMER_SET
from ..runs.key_limits import check_enforceable
from ..runs.queues import Queue
from ..runs.ready_queues import ReadyQueue
from ..runs.state import RunRecord
from ..runs.store_storage import StoreStorage
from ..runs.table_storage import TableStorage
from ..tasks.running_step import RunningStep
from .active_runs import ActiveRuns
from .capacity import PACE, Capacity
from .claimer import Claimer
from .metrics import RunMetrics
from .rescuer import Rescuer
from .scheduler import Scheduler
from .shutdown import Shutdown
from .slot_lending import SlotLender
from .store_fetcher import StoreFetcher
from .table_fetcher import TableFetcher

_CLAIM_WAIT_S = 10.0
"""How long a node that is shutting down waits for the responses to its claims."""


class Fetcher(Protocol):
    """Gets queued runs for this node. There is one for each `RunStorage`."""

    async def run(self) -> NoReturn:
        """Claim runs, forever."""
        ...

    def wake(self) -> None:
        """React to the node having room again."""
        ...

    def recheck(self) -> None:
        """Look at all queues again, because their limits have changed."""
        ...

    def offer(self, ready: ReadyQueue, workflow: str, first: str) -> None:
        """Implement `LocalWorker.check_queue`."""
        ...


class Worker:
    """Executes runs on this node."""

    def __init__(self, runs: Runs) -> None:
        self._runs = runs
        self._runtime = runs.runtime
        self._controls = runs.controls
        self._background = Background(runs.entropy.random)
        self._fetching = Background(runs.entropy.random)
        """Runs the fetcher, which a shutdown stops last."""
        self.active: ActiveRuns = ActiveRuns()
        self.capacity: Capacity = Capacity(self.active.executors, runs)
        self.metrics: RunMetrics = RunMetrics(runs)
        self._scheduler = Scheduler(runs)
        self._rescuer = Rescuer(runs, self.active)
        self._claimer = Claimer(runs, self.active, self.capacity, self._rescuer, self.metrics)
        self._fetcher = self._create_fetcher(runs)
        self._lender = SlotLender(runs, self.capacity, self._background)
        self._shutdown = Shutdown(runs, self.active, self._rescuer, self.capacity)

    def _create_fetcher(self, runs: Runs) -> Fetcher:
        if isinstance(runs.storage, TableStorage):
            from_table = TableFetcher(
                runs,
                runs.storage.table,
                active=self.active,
                capacity=self.capacity,
                claimer=self._claimer,
                rescuer=self._rescuer,
                scheduler=self._scheduler,
            )
            self._claimer.on_run_ending = from_table.on_run_ending
            self._claimer.on_slot_freed = from_table.on_slot_freed
            return from_table
        from_store = StoreFetcher(
            runs,
            cast("StoreStorage", runs.storage),
            active=self.active,
            capacity=self.capacity,
            claimer=self._claimer,
            rescuer=self._rescuer,
        )
        self._runtime.inbox.on_hint(RUN_READY, from_store.on_hint)
        return from_store

    # The lifecycle of the node.

    async def prepare(self) -> None:
        """Register the handlers through which this node learns of work."""
        runtime = self._runtime
        runtime.inbox.on_hint(TIMER_SET, self._on_timer_set)
        runtime.inbox.on_hint(RUN_CHANGED, self._on_run_changed)
        PACE.answer(runtime, self.capacity.pace)
        self.capacity.on_room = self._fetcher.wake
        self.capacity.external.on_change = self._fetcher.wake
        membership = runtime.block(MembershipBlock)
        membership.followers.append(self._rescuer.on_member_event)
        membership.followers.append(self._scheduler.on_member_event)
        if runtime.ports.connected is None:  # A node that starts without its engine learns this by the watch.
            await self._controls.load()
            await self._check_queues()
        self._controls.on_change = self._fetcher.recheck

    async def _check_queues(self) -> None:
        """Refuse to start with a limit that the engine's claims would break."""
        for queue in self._runtime.app.declared(Queue).values():
            if queue.per_key_per_s or queue.release_while_waiting:
                option = "per_key_per_s" if queue.per_key_per_s else "release_while_waiting"
                try:
                    await check_enforceable(self._runs, f"the option {option} of the queue {queue.name!r}")
                except Conflict as error:
                    raise InvalidConfiguration(error.message, hint=error.hint) from None

    def run(self) -> None:
        """Start the background loops that find work."""
        self._claimer.context = copy_context()  # A lifespan may have set context variables.
        self._background.run("the controls of the queues", self._controls.follow)
        self._fetching.run("claiming runs", self._fetcher.run)
        self._background.run("the timers of runs", self._scheduler.run)
        self._background.run("runs without a node", self._rescuer.run)

    async def retire(self) -> None:
        """Stop claiming runs. Steps in progress may finish; runs that are only waiting are stopped."""
        self.capacity.is_leaving = True
        self._shutdown.stop_idle_runs()
        await self._background.stop()
        # A cancelled claim may still commit, and the next node would have to assume that the run had begun.
        with suppress(TimeoutError):
            async with asyncio.timeout(_CLAIM_WAIT_S):
                await self._claimer.wait_for_claims()
        await self._fetching.stop()

    async def drain(self, timeout_s: float) -> None:
        """Wait for the steps in progress, and hand their runs over."""
        await self._shutdown.drain(timeout_s)

    async def finish_steps(self) -> None:
        """Like `drain`, for as long as any step is in progress."""
        await self._shutdown.finish_steps()

    async def leave(self) -> None:
        """Stop all runs. Other nodes take them over as soon as this one has left the cluster."""
        has_runs = bool(self.active.executors)
        self.warn_of_interruptions()
        await self.close()
        await self._shutdown.finish(has_stopped_runs=has_runs)

    def warn_of_interruptions(self) -> None:
        """Name the runs whose steps the node cuts off by leaving now."""
        self._shutdown.warn_of_interruptions()

    async def close(self) -> None:
        """Stop all runs without writing to the Store. Idempotent."""
        self.capacity.is_leaving = True
        await self._fetching.stop()
        await self._background.stop()
        await self._shutdown.stop()
        await cancel_and_wait([executor.task for executor in self.active.executors.values()])

    # Hints from other processes.

    def _on_timer_set(self, _subject: str, timekeeper: str) -> None:
        if timekeeper == self._runtime.id:
            self.check_timers()

    def _on_run_changed(self, path: str, owner: str) -> None:
        if owner == self._runtime.id:
            self.check_run(path)

    # The interface `LocalWorker`, which documents these methods.

    def start_in_memory(self, run: RunRecord, *, is_awaited: bool) -> Awaitable[bool]:
        return self._claimer.start_in_memory(run, is_awaited=is_awaited)

    def claim_new(self, run: RunRecord) -> RunRecord:
        return self._claimer.claim_new(run)

    async def commit_claim(self, committing: Awaitable[int | None], run: RunRecord) -> bool:
        return await self._claimer.commit_new(committing, run)

    def count_start(self, run: RunRecord) -> None:
        self.metrics.count(run, "started")

    def with_origin(self, run: RunRecord) -> RunRecord:
        call = CURRENT.get(None)
        if call is None or not isinstance(call.work, RunningStep):
            return run
        origin = call.work.run.record
        inherited: Mapping[str, str] = {}
        if not call.work.call.is_of_a_task:
            inherited = origin.request.attributes
        return transitions.with_origin(run, started_by=origin.path, inherited=inherited)

    def lenders(self) -> Mapping[str, str]:
        return self._lender.lenders()

    def lending(self, awaited: str, *, with_slot: bool) -> AbstractContextManager[object]:
        return self._lender.lending(awaited, with_slot=with_slot)

    async def wait_until_stopped(self, path: str) -> RunRecord | None:
        executor = self.active.executors.get(path)
        if executor is None:
            return None
        await executor.stopped.wait()
        return executor.writer.run

    @property
    def is_leaving(self) -> bool:
        return self.capacity.is_leaving

    def active_runs(self) -> list[RunRecord]:
        return [executor.writer.run for executor in self.active.executors.values()]

    def has_room_for(self, ready: ReadyQueue, workflow: str) -> bool:
        return workflow in self._runtime.bindings[Definitions] and self.capacity.room_in(ready) > 0

    def check_queue(self, ready: ReadyQueue, workflow: str, first: str) -> None:
        self._fetcher.offer(ready, workflow, first)

    def check_all_queues(self) -> None:
        """Look for runs in every queue."""
        self._fetcher.recheck()

    def check_timers(self) -> None:
        self._scheduler.wake()

    def check_run(self, path: str) -> None:
        self._background.run("reading a run that has changed", partial(self._rescuer.refresh, path))
