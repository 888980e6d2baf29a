"""Runs scheduled functions directly on an edge, where durable tasks and workflows are not available."""

import asyncio
import logging
from functools import partial

from msgspec.structs import replace

from coterie import Tick
from coterie._core.concurrency.background import Background
from coterie._core.effects.outages import is_cancelled
from coterie._core.kernel.runtime import Runtime
from coterie._core.maps.draft import Draft
from coterie._core.ports.context import CURRENT, Call
from coterie._core.schedules.policy import ScheduleRecord, TickRecord, TickStatus
from coterie._core.schedules.runner import ScheduleRunner
from coterie._core.schedules.schedule import Schedule

_log = logging.getLogger("coterie.schedules")


def run_locally(schedule: Schedule, runtime: Runtime, background: Background) -> None:
    """Call a scheduled function on this edge at each tick, until `background` is stopped."""
    runner = _LocalRunner(_LocalSchedule(schedule, runtime, background), runtime)
    background.run(f"the schedule of {schedule.name!r}", runner.run)


class _LocalRunner(ScheduleRunner):
    async def _wait_while_paused(self) -> None:
        """Return at once, because an edge has no queues that an operator could pause."""


class _LocalSchedule(Schedule):
    """Calls a scheduled function at most once for each tick, in a task of `background`."""

    def __init__(self, schedule: Schedule, runtime: Runtime, background: Background) -> None:
        super().__init__(schedule.name, schedule._declared, schedule._timing, schedule.policy)
        self._runtime = runtime
        self._background = background
        self._running: dict[float, asyncio.Task[None]] = {}

    async def _draft_tick(self, draft: Draft, tick: float) -> TickRecord:
        def begin() -> None:
            self._running[tick] = self._background.run(f"a tick of {self.name!r}", partial(self._call, tick))

        draft.callbacks.append(begin)
        return TickRecord(tick=tick, status=TickStatus.RUNNING)

    async def _call(self, tick: float) -> None:
        CURRENT.set(Call(self._runtime.name, self._runtime.bindings))
        try:
            await self._run(Tick(self.name, tick))
        except Exception, SystemExit, asyncio.CancelledError:
            if is_cancelled():
                raise
            _log.exception("the schedule %r failed, and an edge node does not retry a tick", self.name)
        finally:
            del self._running[tick]

    async def _refreshed(self, record: ScheduleRecord) -> ScheduleRecord:
        """Drop the finished ticks from a schedule's record, because an edge keeps no history."""
        return replace(record, runs=tuple(run for run in record.runs if run.tick in self._running))

    async def _wait_for(self, run: TickRecord) -> None:
        task = self._running.get(run.tick)
        if task is not None:
            await asyncio.wait([task])
