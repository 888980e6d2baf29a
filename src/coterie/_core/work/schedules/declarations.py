"""How an app declares schedules."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TypeVarTuple

from ...errors import InvalidConfiguration
from ...kernel.declarations import Declarations, checked_function
from ...kernel.synchronous import as_async
from ..workflows import Workflow
from ..workflows.queues import OwnDeclarations
from .cron import Cron, Every, Timing
from .policy import SchedulePolicy, default_policy
from .schedule import Schedule
from .stored import Schedules

__all__ = ["ScheduleDeclarations"]

Ts = TypeVarTuple("Ts")


class ScheduleDeclarations(Declarations):
    """The methods of an app for functions that run at set times."""

    def every(
        self, seconds: float, *, name: str | None = None, policy: SchedulePolicy | None = None
    ) -> Callable[[Callable[..., object]], Schedule]:
        """Run `f()` or `f(tick)`, `async` or plain, every `seconds`, once in the whole cluster.

        The ticks are the multiples of `seconds` since 1970, so that all nodes mean the same moments.
        `policy` says what happens to a tick when no node is up, when the last run has not ended, or when its
        node dies; by default `SchedulePolicy()`.
        """
        return self._scheduled(Every(seconds), name, policy)

    def cron(
        self,
        expression: str,
        *,
        tz: str = "UTC",
        name: str | None = None,
        policy: SchedulePolicy | None = None,
    ) -> Callable[[Callable[..., object]], Schedule]:
        """Run `f()` or `f(tick)`, `async` or plain, at the times of a cron expression in the time zone `tz`.

        Otherwise as `every`. `Cron` has the syntax, and what happens when clocks change.
        """
        return self._scheduled(Cron(expression, tz), name, policy)

    def schedules(
        self, workflow: Callable[[*Ts], Awaitable[object]], *, limit: int = 10_000
    ) -> Schedules[*Ts]:
        """Declare that code may add schedules for a workflow at run time, each with its own arguments.

            reports = app.schedules(send_report)
            await reports.add("ada", "ada@example.org", cron="0 8 * * mon", tz="Europe/London")

        All versions of a workflow share their schedules. Declare them for the one that new runs should have.
        There may be `limit` of them: each takes some kilobytes on every node.
        """
        if not isinstance(workflow, Workflow):
            raise InvalidConfiguration(
                f"schedules start a workflow, not {workflow!r}", hint="declare it with @app.workflow"
            )
        if type(limit) is not int or limit < 1:
            raise InvalidConfiguration(
                f"the limit of schedules must be a whole number above 0, not {limit!r:.60}"
            )
        return self.declare("set of schedules", Schedules[*Ts](workflow, limit))

    def _scheduled(
        self, timing: Timing, name: str | None, policy: SchedulePolicy | None
    ) -> Callable[[Callable[..., object]], Schedule]:
        def declare(function: Callable[..., object]) -> Schedule:
            function = as_async(function)
            checked_function("what runs on a schedule", function)
            called = name or str(getattr(function, "__name__", ""))
            schedule = Schedule(called, function, timing, policy or default_policy(timing))
            self.declare("scheduled function", schedule)
            if not schedule.starts_runs:
                self.state(OwnDeclarations)[schedule.workflow.name] = self.presence.adopt(schedule.workflow)
            return schedule

        return declare
