"""The internal task that wraps a scheduled function. The task has one run for each tick."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from ...errors import NodeLost, Outcome, Unavailable
from ...kernel import StoreLease
from ...kernel.executions import Failed
from ...kernel.membership import MembershipBlock
from ...kernel.names import quoted
from ...kernel.retry import Retry
from ...state.coordination.lease import Lease
from ..workflows import Task
from ..workflows.calls import Arguments, RunningStep, StepCall, StepKind
from ..workflows.queues import TICKS
from .policy import SchedulePolicy

__all__ = ["Tick", "TickTask"]

_KEEP_S = 600.0
"""How long a tick's run is retained after it succeeds. By then its outcome is in the schedule's record."""


class Tick(Lease):
    """The lease of one run of a scheduled function.

    `put(..., fence=tick)` fails once another node has taken the run over.
    """

    def __init__(
        self,
        name: str,
        due: float,
        *,
        attempt: int = 1,
        lease: StoreLease | None = None,
        key: str = "",
        token: int = 0,
        fence: str | None = None,
    ) -> None:
        super().__init__(name, lease, key, token, fence=fence)
        self.due: float = due
        """When the tick was due, in seconds since 1970."""
        self.attempt: int = attempt
        """Greater than 1 if a node died or stopped while running this tick, or if the tick was parked."""


async def _signature(due: float) -> None:
    """Define the parameters and the result type of a scheduled function's runs."""


class TickTask(Task[[float], None], StepKind):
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
            queue=None if policy.overlap == "allow" else TICKS,  # The queue also holds back a resumed tick.
        )
        # The dot avoids clashes with the app's tasks, whose names have none. An @ would start a version.
        self.name = self.base = f"schedule.{quoted(name).replace('@', '%40')}"
        self.pool = ""  # A backlog of tasks must not delay a tick.
        self._schedule, self._call = name, function

    def step_of(self, arguments: bytes) -> StepCall:
        return self.as_step(self, Arguments((), self._decode(arguments)))

    def parks(self, failed: Failed, *, has_effects: bool) -> bool:
        return has_effects and self.crashed == "again"

    async def attempt(self, step: RunningStep, given: Arguments) -> None:
        """Call the function, and interrupt it as soon as another node could take the run over."""
        runtime, run, loop = self.runs().runtime, step.run, asyncio.get_running_loop()
        lease = runtime.block(MembershipBlock).membership.lease
        if lease is None or not lease.valid:
            raise Unavailable("the node has lost its lease", outcome=Outcome.NOT_APPLIED)
        tick = Tick(
            self._schedule,
            given.keywords["due"],
            attempt=run.head.claims,
            lease=lease,
            key=run.checks[0].key,
            token=run.version,
            # Runs that are allowed to overlap must not fence off each other's writes.
            fence=None if self.queue is None else f"{runtime.app.name}/{self.name}",
        )

        def watch_lease() -> None:
            if lease.valid:
                timers[0] = loop.call_later(lease.valid_for_s, watch_lease)
            else:
                tick.lose("the lease of its node has run out")
                scope.reschedule(0)

        timers, scope = [loop.call_soon(watch_lease)], asyncio.timeout(None)
        try:
            async with scope:
                await self._call(tick)
        except TimeoutError:
            if not scope.expired():
                raise
            raise (Unavailable if self.crashed == "again" else NodeLost)(tick.reason) from None
        finally:
            timers[0].cancel()
            tick.end()
