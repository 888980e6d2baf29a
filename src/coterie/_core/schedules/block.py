"""The block that runs an app's schedules on a node."""

from collections.abc import Iterable

from ..concurrency.background import Background
from ..kernel.declarations import Declarations
from ..kernel.requirement import Requirement
from ..kernel.runtime import Block, Runtime
from ..locks.coordination import NEEDS
from .runner import ScheduleRunner
from .schedule import Schedule
from .stored import Schedules, StoredRunners


class ScheduleBlock(Block):
    """Runs a background task for each schedule, and for each set of stored schedules."""

    name = "schedules"
    order = 20

    def __init__(self, runtime: Runtime) -> None:
        super().__init__(runtime)
        self._background = Background(runtime.ports.entropy.random, longest_pause_s=10.0)
        self._runners: list[ScheduleRunner | StoredRunners] = []

    @classmethod
    def requires(cls, app: Declarations) -> Iterable[Requirement]:
        if any(app.declared(kind) for kind in (Schedule, Schedules)):
            yield NEEDS

    async def run(self) -> None:
        for schedule in self.runtime.app.declared(Schedule).values():
            self._start(f"the schedule of {schedule.name!r}", ScheduleRunner(schedule, self.runtime))
        for stored in self.runtime.app.declared(Schedules).values():
            self._start(repr(stored), StoredRunners(stored._target, self.runtime))

    def _start(self, name: str, runner: ScheduleRunner | StoredRunners) -> None:
        self._runners.append(runner)
        self._background.run(name, runner.run)

    async def is_idle(self) -> bool:
        """See `ScheduleRunner.is_idle`."""
        return all([await runner.is_idle() for runner in self._runners])

    async def retire(self) -> None:
        await self._background.stop()

    async def leave(self) -> None:
        await self.retire()

    async def close(self) -> None:
        await self._background.stop()
