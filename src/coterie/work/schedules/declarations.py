"""How an app declares schedules."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping

from ...kernel.declarations import Declarations, checked_function
from .cron import Cron, Every, Schedule
from .machine import JobPolicy
from .schedule import Job

__all__ = ["ScheduleDeclarations"]


class ScheduleDeclarations(Declarations):
    """The methods of an app for functions that run at set times."""

    @property
    def jobs(self) -> Mapping[str, Job]:
        """The scheduled functions, by name."""
        return self.declared(Job)

    def every(
        self, seconds: float, *, name: str | None = None, policy: JobPolicy | None = None
    ) -> Callable[[Callable[..., Awaitable[object]]], Job]:
        """Run an `async def f()` or `f(tick)` every `seconds`, once in the whole cluster.

        The ticks are the multiples of `seconds` since 1970, so that all nodes mean the same moments.
        `policy` says what happens to a tick when no node is up, when the last run has not ended, or when its
        node dies; by default `JobPolicy()`.
        """
        return self._scheduled(Every(seconds), name, policy or JobPolicy(grace_s=min(60.0, seconds)))

    def cron(
        self, expression: str, *, tz: str = "UTC", name: str | None = None, policy: JobPolicy | None = None
    ) -> Callable[[Callable[..., Awaitable[object]]], Job]:
        """Run an `async def f()` or `f(tick)` at the times of a cron expression in the time zone `tz`.

        Otherwise as `every`. `Cron` has the syntax, and what happens when clocks change.
        """
        return self._scheduled(Cron(expression, tz), name, policy or JobPolicy())

    def _scheduled(
        self, schedule: Schedule, name: str | None, policy: JobPolicy
    ) -> Callable[[Callable[..., Awaitable[object]]], Job]:
        def declare(function: Callable[..., Awaitable[object]]) -> Job:
            checked_function("what runs on a schedule", function)
            job = Job(name or str(getattr(function, "__name__", "")), function, schedule, policy)
            return self.declare("scheduled function", job)

        return declare
