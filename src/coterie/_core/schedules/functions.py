"""The internal task that wraps a scheduled function. The task has one run for each tick."""

from collections.abc import Awaitable, Callable
from typing import cast

from ..effects import Failed
from ..effects.retry import Retry
from ..locks.lease import Lease
from ..replay.commands import Arguments
from ..runs.queues import TICKS
from ..storage.names import quoted
from ..tasks.running_step import RunningStep, StepKind
from ..tasks.task import TaskDefinition
from .policy import SchedulePolicy

_KEEP_S = 600.0
"""How long a tick's run is retained after it succeeds. By then its outcome is in the schedule's record."""


class Tick(Lease):
    """One run of a scheduled function.

    `put(..., fence=tick)` fails once another node has taken the run over. As with any task, nothing
    warns the function before that: `lost` stays false while it runs.
    """

    def __init__(
        self,
        name: str,
        due: float,
        *,
        attempt: int = 1,
        key: str = "",
        token: int = 0,
        fence: str | None = None,
    ) -> None:
        super().__init__(name, None, key, token, fence=fence)
        self.due: float = due
        """When the tick was due, in seconds since 1970."""
        self.attempt: int = attempt
        """Greater than 1 if a node died or stopped while running this tick, or if the tick was parked."""


async def _signature(due: float) -> None:
    """Define the parameters and the result type of a scheduled function's runs."""


class TickTask(TaskDefinition[[float], None], StepKind):
    """The internal task of the schedule `name`. It is also the `StepKind` that calls `function`."""

    def __init__(
        self, name: str, function: Callable[[Tick], Awaitable[object]], policy: SchedulePolicy
    ) -> None:
        super().__init__(
            "schedule",
            _signature,
            retry=Retry(attempts=policy.tries),
            repeatable=policy.repeatable,
            keep_s=_KEEP_S,
            crashed="again" if policy.crashed == "again" else "fail",
            queue=None if policy.overlap == "allow" else TICKS,  # The queue also holds back a retried tick.
        )
        # The dot avoids clashes with the app's tasks, whose names have none. An @ would start a version.
        self.name = self.base = f"schedule.{quoted(name).replace('@', '%40')}"
        self.pool = ""  # A backlog of tasks must not delay a tick.
        self._schedule = name
        self._call = function

    @property
    def _function_of_step(self) -> Callable[..., object]:
        return cast("Callable[..., object]", self)

    def _parks(self, failed: Failed, *, has_effects: bool) -> bool:
        return has_effects and self.crashed == "again"

    async def _attempt(self, step: RunningStep, given: Arguments) -> None:
        """Call the function with its `Tick`."""
        runtime = self.runs().runtime
        run = step.run
        tick = Tick(
            self._schedule,
            given.keywords["due"],
            attempt=run.record.repeated_claims + 1,
            key=run.writer.key,
            token=run.writer.version,
            # Runs that are allowed to overlap must not fence off each other's writes.
            fence=None if self.queue is None else f"{runtime.app.name}/{self.name}",
        )
        try:
            await self._call(tick)
        finally:
            tick._end()
