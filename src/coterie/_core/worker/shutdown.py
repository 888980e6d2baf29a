"""Hands a node's runs over to other nodes when it shuts down. Unlike a rescue, this counts as no crash."""

import asyncio
import logging
from contextlib import suppress
from functools import partial

from ..cluster.membership import MembershipBlock
from ..concurrency.background import Background
from ..errors import Conflict, CoterieError
from ..ports.store import Commit, Put
from ..runs import transitions
from ..runs.client import Runs
from ..runs.ready_queues import Need, ReadyQueue
from ..runs.state import Status, StoredRun
from .active_runs import ActiveRuns
from .capacity import Capacity
from .rescuer import Rescuer
from .run_executor import RunExecutor

_log = logging.getLogger("coterie.workflows")

_POLL_S = 0.5
_RETRY_S = 1.0
_HANDOVER_S = 10.0
"""How long the last runs may take to store their steps, and to be handed over."""
_IN_VAIN_S = 5.0
"""How long the node still waits once no step is worth waiting for. A result may be on its way."""
_FIRST_REPORT_S = 2.0
_REPORT_S = 30.0
_MAX_LISTED = 20


class Shutdown:
    """The phases of a shutdown, in the order in which `Worker` calls them."""

    def __init__(self, runs: Runs, active: ActiveRuns, rescuer: Rescuer, capacity: Capacity) -> None:
        self._runs = runs
        self._active = active
        self._rescuer = rescuer
        self._capacity = capacity
        self._executors: list[RunExecutor] = []
        self._is_recorded = False
        self._background = Background(runs.entropy.random)
        self._handing_over: asyncio.Task[None] | None = None

    def stop_idle_runs(self) -> None:
        """Stop the runs that are only waiting. Steps in progress may finish."""
        self._executors.extend(self._active.executors.values())
        for executor in self._executors:
            if executor.writer.is_saved and not executor.steps.busy:
                executor.task.cancel()

    async def drain(self, timeout_s: float) -> None:
        """Wait for the steps in progress, and hand each run over as soon as its step has ended."""
        self._background.run("reporting the unfinished steps", self._report_steps)
        self._handing_over = self._background.run("handing the runs over", self._hand_over_all)
        await asyncio.wait([self._handing_over], timeout=timeout_s)

    async def finish_steps(self) -> None:
        """After `drain`, continue to wait for as long as any step can still finish."""
        handing_over = self._handing_over
        if handing_over is None or not self._busy_runs():
            return
        time = self._runs.runtime.ports.clock.monotonic
        deadline = time() + _IN_VAIN_S
        while busy := self._busy_runs():
            if any([await self._is_worth_waiting_for(path) for path in busy]):
                deadline = time() + _IN_VAIN_S
            elif time() >= deadline:
                return
            await asyncio.sleep(_POLL_S)
        await asyncio.wait([handing_over], timeout=_HANDOVER_S)

    def warn_of_interruptions(self) -> None:
        """Name the runs whose steps the node cuts off by leaving now."""
        busy = self._busy_runs()
        if busy:
            _log.warning(
                "the node is stopping before these runs have finished, so their current steps will start "
                "over: %s. To let them finish, leave drain_s unset and send only one signal. A task that "
                "waits for another run also needs a node that serves that run's queue and is not stopping",
                self._describe(busy),
            )

    async def stop(self) -> None:
        """Stop handing runs over. Idempotent."""
        await self._background.stop()

    async def finish(self, *, has_stopped_runs: bool) -> None:
        """Let other nodes rescue the remaining runs as soon as this node has left the cluster."""
        runtime = self._runs.runtime
        if has_stopped_runs:
            await self._record()
        if has_stopped_runs or self._rescuer.may_own_runs:
            await runtime.block(MembershipBlock).membership.record_death(runtime.id)

    def _busy_runs(self) -> list[str]:
        return sorted(path for path, executor in self._active.executors.items() if executor.steps.busy)

    def _describe(self, paths: list[str]) -> str:
        described = []
        for path in paths:
            awaited = self._capacity.awaited_by(path)
            described.append(f"{path} (which waits for {_listed(awaited)})" if awaited else path)
        return _listed(described)

    async def _is_worth_waiting_for(self, path: str) -> bool:
        executor = self._active.executors.get(path)
        if executor is None or executor.task.cancelling():
            return False  # A cancelled step's result will be discarded, but its thread cannot be stopped.
        awaited = self._capacity.awaited_by(path)
        for each in awaited:
            if await self._has_successor(each):
                return True
        return not awaited

    async def _has_successor(self, path: str) -> bool:
        """Return whether another node takes the run `path`, which this one no longer does."""
        try:
            run = await self._runs.read(path)
        except CoterieError:  # Its start may still be in an outbox.
            ready, workflow = ReadyQueue(Need.ANY_NODE), ""
        else:
            ready, workflow = ReadyQueue.of(run), run.workflow
        runtime = self._runs.runtime
        others = (each for each in runtime.block(MembershipBlock).members if each.id != runtime.id)
        return any(ready.is_served_by(node, workflow) for node in others)

    async def _report_steps(self) -> None:
        await asyncio.sleep(_FIRST_REPORT_S)
        while busy := self._busy_runs():
            _log.warning("the node is stopping, and waits for these runs: %s", self._describe(busy))
            await asyncio.sleep(_REPORT_S)

    async def _hand_over_all(self) -> None:
        executors = [*self._executors, *self._active.claimed_while_leaving]
        handing_over = map(self._hand_over, executors)
        await asyncio.gather(self._record_while_busy(), self._release_unused_claims(), *handing_over)

    async def _release_unused_claims(self) -> None:
        with suppress(CoterieError):  # Another node rescues those runs after this node has left.
            await self._rescuer.release_unused_claims()

    async def _record_while_busy(self) -> None:
        while self._busy_runs():
            await self._record()
            if self._is_recorded:
                return
            await asyncio.sleep(_RETRY_S)

    async def _hand_over(self, executor: RunExecutor) -> None:
        await executor.stopped.wait()
        writer = executor.writer
        if writer.stored is None or writer.stored.status is not Status.RUNNING:
            return
        stored = StoredRun(writer.stored, writer.version)
        queued = transitions.release(stored.run, owner_died=False, was_interrupted=False)
        with suppress(CoterieError):  # On failure, another node rescues the run after this node has left.
            try:
                await writer.retry_outages(partial(self._runs.replace, stored, queued))
            except Conflict:  # The run may have been cancelled.
                await self._rescuer.release_own(writer.path)
            else:
                self._runs.hints.announce(queued)

    async def _record(self) -> None:
        """Record that this node was told to stop, so that a rescue of its runs counts as no crash.

        This happens before waiting for the steps, because the process may be killed during that wait. The
        runs cannot simply be released: a thread cannot be stopped, and no other node may work on a run while
        its thread is still running.
        """
        if self._is_recorded:
            return
        runs = self._runs
        with suppress(CoterieError):
            put = Put(runs.keys.shutdown(runs.runtime.id), b"", await runs.retention.lease())
            await runs.store.commit(Commit((put,)))
            self._is_recorded = True


def _listed(paths: list[str]) -> str:
    shown = ", ".join(paths[:_MAX_LISTED])
    return shown if len(paths) <= _MAX_LISTED else f"{shown} and {len(paths) - _MAX_LISTED} more"
