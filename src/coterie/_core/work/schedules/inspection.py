"""All schedules of an app: when each is due, which node runs it now, and how its latest ticks ended."""

from __future__ import annotations

from collections.abc import Iterable

import msgspec

from ...kernel import read_all
from ...state.coordination.coordination import Coordination
from .machine import Run, ScheduleRecord, TickStatus, read_record
from .schedule import Schedule

__all__ = ["ScheduleState", "schedule_states"]


class ScheduleState(msgspec.Struct, frozen=True):
    """One schedule as it was found. Times are in seconds since 1970."""

    schedule: Schedule
    record: ScheduleRecord | None
    """None if no node of the app has run yet."""
    alive: frozenset[float]
    """The ticks that a live node is running."""
    next_tick: float
    """The first tick that is not decided yet. It lies in the past if no node is up, or if it is queued."""

    @property
    def history(self) -> tuple[Run, ...]:
        """The latest ticks, the newest last."""
        return () if self.record is None else self.record.runs

    @property
    def paused(self) -> bool:
        """Whether no further tick begins until somebody resumes the schedule."""
        return self.record is not None and self.record.paused

    @property
    def running(self) -> list[Run]:
        """The runs under way."""
        return [run for run in self.history if run.status is TickStatus.RUNNING]

    @property
    def parked(self) -> list[Run]:
        """The ticks that wait for a person, the oldest first."""
        return [] if self.record is None else self.record.parked

    @property
    def counts(self) -> dict[str, int]:
        """How many ticks of the history have each status."""
        found: dict[str, int] = {}
        for run in self.history:
            found[run.status.value] = found.get(run.status.value, 0) + run.count
        return found

    def orphaned(self, run: Run) -> bool:
        """Whether the node that was running this tick has died, so that another one will take it over."""
        return run.status is TickStatus.RUNNING and run.tick not in self.alive


async def schedule_states(here: Coordination, schedules: Iterable[Schedule]) -> list[ScheduleState]:
    """Read the state of each of `schedules`. Raises `Unavailable` when the Store cannot be read."""
    now = here.clock.time()
    return [await _state(here, schedule, now) for schedule in schedules]


async def _state(here: Coordination, schedule: Schedule, now: float) -> ScheduleState:
    record: ScheduleRecord | None = None
    alive: set[float] = set()
    prefix = schedule.prefix(here)
    for entry in await read_all(here.store, prefix):
        kind, _, text = entry.key[len(prefix) :].partition("/")
        if kind == "record":
            record = read_record(entry.value)
        elif kind == "alive":
            alive.add(float(text))
    decided = now if record is None or record.paused else record.tick
    return ScheduleState(schedule, record, frozenset(alive), schedule.timing.next_after(decided))
