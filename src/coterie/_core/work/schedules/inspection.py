"""All schedules of an app: when each is due, which node runs it now, and how its latest ticks ended."""

from __future__ import annotations

from collections.abc import Iterable

import msgspec

from .policy import ScheduleRecord, TickRecord, TickStatus
from .schedule import Schedule

__all__ = ["ScheduleState", "schedule_states"]


class ScheduleState(msgspec.Struct, frozen=True):
    """One schedule as it was found. Times are in seconds since 1970."""

    schedule: Schedule
    record: ScheduleRecord | None
    """None if no node of the app has run yet."""
    nodes: frozenset[str]
    """The names of the nodes of the cluster."""
    next_tick: float
    """The first tick that is not decided yet. It lies in the past if no node is up, or if it is queued."""

    @property
    def history(self) -> tuple[TickRecord, ...]:
        """The latest ticks, the newest last."""
        return () if self.record is None else self.record.runs

    @property
    def paused(self) -> bool:
        """Whether no further tick begins until somebody resumes the schedule."""
        return self.record is not None and self.record.paused

    @property
    def running(self) -> list[TickRecord]:
        """The runs under way."""
        return [run for run in self.history if run.status is TickStatus.RUNNING]

    @property
    def parked(self) -> list[TickRecord]:
        """The ticks that wait for a person, the oldest first."""
        return [] if self.record is None else self.record.parked

    @property
    def counts(self) -> dict[str, int]:
        """How many ticks of the history have each status."""
        found: dict[str, int] = {}
        for run in self.history:
            found[run.status.value] = found.get(run.status.value, 0) + run.count
        return found

    def orphaned(self, run: TickRecord) -> bool:
        """Whether the node that was running this tick has died, so that another one will take it over."""
        return run.status is TickStatus.RUNNING and run.node not in self.nodes


async def schedule_states(schedules: Iterable[Schedule]) -> list[ScheduleState]:
    """Read the state of each of `schedules`. Raises `Unavailable` when the Store cannot be read."""
    return [await _state(schedule) for schedule in schedules]


async def _state(schedule: Schedule) -> ScheduleState:
    runs, record = schedule.workflow.runs(), await schedule.read()
    decided = runs.clock.time() if record is None or record.paused else record.tick
    nodes = frozenset(node.name for node in runs.nodes)
    return ScheduleState(schedule, record, nodes, schedule.timing.next_after(decided))
