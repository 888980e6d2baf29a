"""Hands a node's runs over to other nodes when it shuts down. Unlike a rescue, this counts as no crash."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from functools import partial

from ..cluster.membership import MembershipBlock
from ..errors import Conflict, CoterieError
from ..ports.store import Commit, Put
from ..runs import transitions
from ..runs.client import Runs
from ..runs.state import Status, StoredRun
from .active_runs import ActiveRuns
from .rescuer import Rescuer
from .run_executor import RunExecutor

__all__ = ["Shutdown"]


class Shutdown:
    """The phases of a shutdown, in the order in which `Worker` calls them."""

    def __init__(self, runs: Runs, active: ActiveRuns, rescuer: Rescuer) -> None:
        self._runs = runs
        self._active = active
        self._rescuer = rescuer
        self._executors: list[RunExecutor] = []
        self._is_recorded = False

    def stop_idle_runs(self) -> None:
        """Stop the runs that are only waiting. Steps in progress may finish."""
        self._executors.extend(self._active.executors.values())
        for executor in self._executors:
            if executor.writer.is_saved and not executor.steps.busy:
                executor.task.cancel()

    async def drain(self, timeout_s: float) -> None:
        """Wait for the steps in progress, and hand each run over as soon as its step has ended."""
        executors = [*self._executors, *self._active.claimed_while_leaving]
        work = []
        if any(executor.steps.busy for executor in executors):
            work.append(self._record())
        work.append(self._rescuer.release_unused_claims())
        work.extend(self._hand_over(executor) for executor in executors)
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await asyncio.gather(*work)

    async def finish(self, *, has_stopped_runs: bool) -> None:
        """Let other nodes rescue the remaining runs as soon as this node has left the cluster."""
        runtime = self._runs.runtime
        if has_stopped_runs:
            await self._record()
        if has_stopped_runs or self._rescuer.may_own_runs:
            await runtime.block(MembershipBlock).membership.record_death(runtime.id)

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
