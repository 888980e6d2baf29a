"""How a node runs the scheduled functions of its app."""

from __future__ import annotations

from collections.abc import Iterable

from ...kernel import Block, Declarations, Requirement, Runtime
from ...kernel.clock import ClusterClock
from ...ports.background import Background
from ...state.coordination.coordination import NEEDS, Coordination
from .schedule import Job, JobRunner

__all__ = ["ScheduleBlock"]


class ScheduleBlock(Block):
    """Runs the ticks of all schedules, under the lease that the node holds for its locks."""

    name = "schedules"

    def __init__(self, runtime: Runtime) -> None:
        super().__init__(runtime)
        self._runners = Background(runtime.ports.entropy.random, longest_pause_s=10.0)

    @classmethod
    def requires(cls, app: Declarations) -> Iterable[Requirement]:
        if app.declared(Job):
            yield NEEDS

    async def run(self) -> None:
        here, clock = self.runtime.bindings[Coordination], self.runtime.bindings[ClusterClock]
        for job in self.runtime.app.declared(Job).values():
            self._runners.run(f"the schedule of {job.name!r}", JobRunner(job, here, clock).run)

    async def retire(self) -> None:
        await self._runners.stop()

    async def leave(self) -> None:
        await self._runners.stop()

    async def close(self) -> None:
        await self._runners.stop()
