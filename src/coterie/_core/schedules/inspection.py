"""The state of an app's schedules: when each is due, which node is running it, and its latest outcomes."""

from collections.abc import Iterable

import msgspec

from ..runs.queues import served_as
from .policy import ScheduleRecord, TickRecord, TickStatus
from .schedule import Schedule


class ScheduleState(msgspec.Struct, frozen=True):
    """A snapshot of one schedule. Times are in seconds since 1970."""

    schedule: Schedule
    record: ScheduleRecord | None
    """None if no node of the app has run yet."""
    nodes: frozenset[str]
    """The names of the nodes in the cluster."""
    next_tick: float
    """The first undecided tick. It is in the past if no node is up, or if the tick is queued behind a run."""

    @property
    def history(self) -> tuple[TickRecord, ...]:
        """The latest ticks, oldest first."""
        return () if self.record is None else self.record.runs

    @property
    def paused(self) -> bool:
        """Whether the schedule is paused, so that no tick starts until it is resumed."""
        return self.record is not None and self.record.paused

    @property
    def queue(self) -> str:
        """The name of the queue whose pause holds the ticks."""
        queue = self.schedule._workflow_definition.queue
        return served_as("" if queue is None else queue.name)

    @property
    def running(self) -> list[TickRecord]:
        """The ticks whose runs are in progress."""
        return [run for run in self.history if run.status is TickStatus.RUNNING]

    @property
    def parked(self) -> list[TickRecord]:
        """The parked ticks, which wait for an operator, oldest first."""
        return [] if self.record is None else self.record.parked

    @property
    def last_success(self) -> float | None:
        """When a tick last succeeded. If none has, the earliest time that is known of the schedule."""
        if self.record is None:
            return None
        earliest = min([self.record.tick, *(run.tick for run in self.history)])
        return max((run.ended for run in self.history if run.status is TickStatus.DONE), default=earliest)

    @property
    def counts(self) -> dict[str, int]:
        """The number of ticks in the history, by status."""
        found: dict[str, int] = {}
        for run in self.history:
            found[run.status.value] = found.get(run.status.value, 0) + run.count
        return found

    def orphaned(self, run: TickRecord) -> bool:
        """Return whether the node that was running this tick has died, so another node will take over."""
        return run.status is TickStatus.RUNNING and run.node not in self.nodes


async def schedule_states(schedules: Iterable[Schedule]) -> list[ScheduleState]:
    """Read the state of each of `schedules`. Raises `Unavailable` when the Store cannot be read."""
    return [await _state(schedule) for schedule in schedules]


async def _state(schedule: Schedule) -> ScheduleState:
    runs = schedule._workflow_definition.runs()
    record = await schedule._read()
    decided = runs.clock.time() if record is None or record.paused else record.tick
    nodes = frozenset(node.name for node in runs.nodes)
    return ScheduleState(schedule, record, nodes, schedule._timing.next_after(decided))
