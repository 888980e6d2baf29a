"""`Schedule`: a function that runs once for each tick in the cluster, and how code and people control it."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from datetime import datetime
from functools import partial
from typing import TYPE_CHECKING, Any, get_args

import msgspec

from ...errors import Conflict, InvalidArgument, InvalidConfiguration
from ...kernel import Startable
from ...kernel.claims import LeasedClaim
from ...kernel.clock import ClusterClock
from ...kernel.declarations import Started
from ...kernel.executions import Step, begin_step, is_outage, recorded
from ...kernel.names import quoted
from ...kernel.synchronous import Synchronous, forms
from ...kernel.table import Table
from ...ports.annotations import signature_of
from ...ports.context import acting, current
from ...ports.store import Commit
from ...state.coordination.coordination import Coordination, bound
from ...state.coordination.lease import Lease
from ...state.coordination.names import checked_name
from .cron import Timing, due
from .machine import Run, SchedulePolicy, ScheduleRecord, TickStatus, Unparking, unparked

__all__ = ["Schedule", "Tick", "send_with"]

_MAX_BACKFILLED = 10_000
_AT_ONCE = 100
"""How many runs `backfill` starts at the same time."""


class Tick(Lease):
    """The lease of a run of a scheduled function: `put(..., fence=tick)` fails once another node runs it."""

    def __init__(self, name: str, claim: LeasedClaim, *, fence: str | None, run: Run) -> None:
        super().__init__(name, claim.lease, claim.key, claim.version, fence=fence)
        self.due: float = run.tick
        """When the tick was due, in seconds since 1970."""
        self.attempt: int = run.attempt
        """Greater than 1 if a node has died or stopped while it ran this tick, or if it was parked."""


class Schedule(Synchronous):
    """A function or a workflow with a schedule, from `app.every` or `app.cron`. Calling it runs the function.

    Of a workflow, each tick starts a run whose id is the time of the tick, and waits for its result. So there
    is one run for each tick, whichever node dies.
    """

    def __init__(
        self,
        name: str,
        function: Callable[..., Awaitable[object]],
        timing: Timing,
        policy: SchedulePolicy,
        *,
        start: Callable[[float], Awaitable[Started]] | None = None,
    ) -> None:
        self.name: str = checked_name("a scheduled function", name)
        self.function: Callable[..., Awaitable[object]] = function
        self.timing: Timing = timing
        self.policy: SchedulePolicy = policy
        parameters = len(signature_of(function).parameters) if start is None else 0
        if parameters > 1:
            raise InvalidConfiguration(
                f"{name} is run on a schedule, so it takes no parameters, or one: the tick; not {parameters}"
            )
        self._takes_tick = parameters == 1
        workflow: object = function
        self._start = start or (workflow.on_schedule(name) if isinstance(workflow, Startable) else None)

    if TYPE_CHECKING:

        @property
        def sync(self) -> forms.BlockingSchedule: ...

    def __repr__(self) -> str:
        return f"Schedule({self.name!r}, {self.timing})"

    async def __call__(self, *args: Any) -> object:
        return await self.function(*args)

    async def run(self, tick: Tick) -> object:
        """Run the function for a tick."""
        if self._start is not None:
            return await (await self._start(tick.due)).result()
        return await (self.function(tick) if self._takes_tick else self.function())

    @property
    def label(self) -> str:
        """What its traces are called."""
        return self.name

    @property
    def starts_runs(self) -> bool:
        """Whether each tick starts a run of a workflow."""
        return self._start is not None

    @property
    def is_repeatable(self) -> bool:
        """Whether a tick needs no journal. The run of a workflow has its own."""
        return self.policy.repeatable or self.starts_runs

    def is_final(self, error: BaseException) -> bool:
        """Return whether no further try can end otherwise: a run of a workflow has ended with `error`."""
        return self.starts_runs and not is_outage(error)

    async def history(self) -> list[Run]:
        """Return how the latest ticks ended, the newest last. Those that are parked are always among them."""

        async def read() -> list[Run]:
            row = await self._table().get("record")
            return [] if row is None else list(row.value.runs)

        return await recorded(f"the history of {self.name}", read, list[Run])

    async def pause(self) -> None:
        """Begin no further tick, on any node, until `resume`. Runs under way continue."""
        await self._pause(paused=True)

    async def resume(self) -> None:
        """Go on with the next tick. Those that were due meanwhile are over; of workflows, see `backfill`."""
        await self._pause(paused=False)

    async def trigger(self) -> None:
        """Have a node begin one extra run now, even while the schedule is paused. Does not wait for it.

        Raises `Conflict` if a run is under way, unless the policy allows overlaps.
        """

        def request(record: ScheduleRecord, now: float) -> ScheduleRecord:
            if self.policy.overlap != "allow" and any(
                run.status is TickStatus.RUNNING for run in record.runs
            ):
                raise Conflict(f"{self.name!r} is running now", hint="try again when that run has ended")
            return msgspec.structs.replace(record, requested=round(now, 6))  # As exact as the key of a run.

        await self._change("trigger", request)

    async def unpark(self, tick: float, how: Unparking = "resume") -> None:
        """Settle a parked tick, given by its time in seconds since 1970. Does not wait for it.

        `resume` continues it where it has stopped. `restart` runs it from the top, so its effects happen
        again. `end` leaves it half done. Raises `NotFound` if that tick is not parked.
        """
        if how not in get_args(Unparking):
            raise InvalidArgument(f"a parked tick can resume, restart or end, but not {how!r}")
        await self._change(f"{how} the tick {tick:.6f} of", lambda record, _: unparked(record, tick, how))

    async def _pause(self, *, paused: bool) -> None:
        def switch(record: ScheduleRecord, now: float) -> ScheduleRecord:
            if record.paused == paused:
                return record
            return msgspec.structs.replace(record, paused=paused, tick=max(record.tick, now))

        await self._change("pause" if paused else "resume", switch)

    async def _change(self, verb: str, change: Callable[[ScheduleRecord, float], ScheduleRecord]) -> None:
        table = self._table()
        async with begin_step(f"{verb} the schedule {self.name}") as step:
            if step.record is None:
                now = await current().bindings[ClusterClock].after(0)
                await table.update(
                    "record",
                    lambda record: change(record or self.first_record(now), now),
                    bound().entropy,
                    send=partial(send_with, step),
                )

    def first_record(self, now: float) -> ScheduleRecord:
        """Return the record to change if the Store has none."""
        return ScheduleRecord(tick=now)

    def _table(self) -> Table[ScheduleRecord]:
        return Table(bound().store, self.prefix(bound()), ScheduleRecord, "a schedule")

    async def backfill(self, since: datetime, until: datetime) -> int:
        """Start the runs of a workflow for the ticks from `since` to before `until` that have none.

        Returns how many ticks there are. Runs that ended more than a week ago are forgotten, so they start
        again. Raises `InvalidArgument` for a function that is no workflow, times without a time zone or in
        the future, and more than 10,000 ticks.
        """
        start = self._start
        if start is None:
            raise InvalidArgument(
                f"{self.name!r} runs a function, and only the runs of a workflow can be started later",
                hint="declare the function with @app.workflow, too",
            )
        now = bound().clock.time()
        if since.tzinfo is None or until.tzinfo is None or until.timestamp() > now:
            raise InvalidArgument(f"from {since} to {until} is not a past time with a time zone")
        first, last = since.timestamp() - 1e-6, until.timestamp() - 1e-6
        ticks, cut = due(self.timing, first, last, most=_MAX_BACKFILLED)
        if cut:
            raise InvalidArgument(
                f"{self.name!r} has more than {_MAX_BACKFILLED:,} ticks from {since} to {until}",
                hint="do it in parts",
            )
        for part in range(0, len(ticks), _AT_ONCE):
            await asyncio.gather(*map(start, ticks[part : part + _AT_ONCE]))
        return len(ticks)

    def prefix(self, here: Coordination) -> str:
        """Return what the keys of this schedule begin with."""
        return f"{here.app}/schedule/{quoted(self.name)}/"


async def send_with(step: Step, commit: Commit) -> int:
    """Make a commit as the effect of `step`, and note that the running code has acted."""
    return await acting(step.commit(commit, bound().store.commit))
