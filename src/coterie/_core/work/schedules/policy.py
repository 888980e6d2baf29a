"""Which ticks of a schedule get a run. No I/O.

The Store has one record for each schedule: the last tick that was decided, and the latest ticks with their
runs. A node that finds a tick due replaces the record and starts the run in one commit, on the condition that
the record is unchanged. So each tick has at most one run. All else is up to that run.
"""

from __future__ import annotations

import enum
import math
from collections.abc import Callable
from typing import Annotated, Literal, TypeAlias

import msgspec

from ...ports.codec import record_decoder
from ...ports.ranges import DAY_S, Range, check_fields
from .cron import Every, Timing, due

__all__ = [
    "MAX_PARKED",
    "Decided",
    "SchedulePolicy",
    "ScheduleRecord",
    "TickRecord",
    "TickStatus",
    "Unparking",
    "Wait",
    "decide",
    "default_policy",
    "read_record",
]

Missed: TypeAlias = Literal["skip", "latest", "all"]
Overlap: TypeAlias = Literal["skip", "queue", "allow"]
Crashed: TypeAlias = Literal["again", "leave"]
Unparking: TypeAlias = Literal["resume", "restart", "end"]

MAX_PARKED = 50
"""With so many parked ticks, a schedule begins no further one."""
_MAX_DUE = 1000
_KEEP = 50
_KEEP_STORED = 5
"""How many ticks a stored schedule remembers. Each node has the records of all of them in memory."""
_SKEW_S = 5.0
"""By how much the clocks of two nodes may differ before one of them counts as wrong."""


class TickStatus(enum.StrEnum):
    """How a tick ended, or that it is running."""

    RUNNING = "running"
    DONE = "done"
    FAILED = "failed"
    """The function has given up without an effect, or somebody has ended it."""
    PARKED = "parked"
    """It has given up after an effect. It keeps its journal until somebody resumes, restarts or ends it."""
    WAITING = "waiting"
    """It begins or continues as soon as a node can take it."""
    CRASHED = "crashed"
    """Its node died or lost its lease, and the policy does not run it again."""
    MISSED = "missed"
    """No node was up in time. One entry stands for all such ticks in a row."""
    SKIPPED = "skipped"
    """Another run was still under way."""


class TickRecord(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A tick and how it ended. Times are in seconds since 1970, by the clock of the node."""

    tick: float
    status: TickStatus
    node: str = ""
    started: float = 0.0
    ended: float = 0.0
    attempt: int = 1
    """How often a node has taken it."""
    tries: int = 1
    """How often the function was called, once it has ended."""
    count: int = 1
    """How many ticks this stands for; more than one only if they were missed."""
    error: str = ""
    run: str = ""
    """The name of its run, as `coterie workflows show` takes it."""

    @property
    def is_active(self) -> bool:
        """Whether its run goes on by itself."""
        return self.status in {TickStatus.RUNNING, TickStatus.WAITING}

    @property
    def is_open(self) -> bool:
        """Whether its run has not ended."""
        return self.is_active or self.status is TickStatus.PARKED


class ScheduleRecord(msgspec.Struct, frozen=True, kw_only=True):
    """The record of a schedule in the Store."""

    tick: float
    """The last tick that was decided."""
    runs: tuple[TickRecord, ...] = ()
    """The latest ticks, the newest last. Those that are open may have moved on since this was stored."""
    at: float = 0.0
    """When the tick was decided, by the clock of the node that did."""
    node: str = ""
    """The node that decided it."""
    paused: bool = False
    """Whether no further tick begins."""
    definition: bytes = b""
    """What to run and when, if the schedule was added at run time."""

    @property
    def parked(self) -> list[TickRecord]:
        """The ticks that wait for a person, the oldest first."""
        return [run for run in self.runs if run.status is TickStatus.PARKED]

    @property
    def failed(self) -> TickRecord | None:
        """The last run that has ended, if it has failed and the schedule is not paused."""
        ended = [run for run in self.runs if run.status in {"done", "failed", "crashed", "parked"}]
        return ended[-1] if ended and ended[-1].status in {"failed", "crashed"} and not self.paused else None

    def with_ticks(self, *ticks: TickRecord) -> ScheduleRecord:
        """Return the record with further ticks. It forgets old ones that are over."""
        runs, keep = [*self.runs, *ticks], _KEEP_STORED if self.definition else _KEEP
        last = max(runs, key=lambda run: run.ended)  # Ticks skipped during a long run must not push it out.
        kept = [run for run in runs[:-keep] if run.is_open or (run is last and run.ended)]
        return msgspec.structs.replace(self, runs=(*kept, *runs[-keep:]))


read_record: Callable[[bytes], ScheduleRecord] = record_decoder(ScheduleRecord, "a schedule")
"""Return the record in an entry of the Store; raise `CorruptData` if there is none."""


class SchedulePolicy(msgspec.Struct, frozen=True, kw_only=True):
    """What happens to a tick when no node is up, when another run is under way, or when its node dies."""

    missed: Missed = "latest"
    """Ticks that are too late: `skip` them all, run only the `latest`, or run `all` (the last 1,000)."""
    overlap: Overlap = "skip"
    """A tick that is due while another run is under way: `skip` it, `queue` it, or `allow` both at once."""
    crashed: Crashed = "again"
    """A run whose node died: run it `again` on another node, or `leave` it half done, and park nothing."""
    grace_s: Annotated[float, Range(0, 366 * DAY_S)] = 60.0
    """A tick that is late by more than this is missed."""
    tries: Annotated[int, Range(1, 100)] = 10
    """How often a run that raises is tried, in about a minute by default. Outages do not count."""
    repeatable: bool = False
    """Whether the function is safe to run again from the top.

    Then it needs no journal, and never diverges.
    """

    def __post_init__(self) -> None:
        check_fields(self)


def default_policy(timing: Timing) -> SchedulePolicy:
    """Return the policy of a schedule that has none of its own."""
    return (
        SchedulePolicy(grace_s=min(60.0, timing.seconds)) if isinstance(timing, Every) else SchedulePolicy()
    )


class Wait(msgspec.Struct, frozen=True):
    """There is nothing to decide before `until`, in seconds since 1970, unless something changes."""

    until: float


class Decided(msgspec.Struct, frozen=True):
    """Replace the record by `record`, and start the run of `tick` in the same commit, unless that is None."""

    record: ScheduleRecord
    tick: float | None = None


def decide(
    timing: Timing,
    policy: SchedulePolicy,
    record: ScheduleRecord | None,
    *,
    now: float,
    node: str,
    known_s: float = 0.0,
    followed: bool = False,
) -> Wait | Decided:
    """Return what `node` should do at `now`.

    The node has known the record for `known_s`. `followed` says that it saw the last decision being made.
    """
    if record is None:
        return Decided(ScheduleRecord(tick=now))  # A new schedule: earlier ticks do not count.
    if record.paused or len(record.parked) >= MAX_PARKED:
        return Wait(math.inf)
    clocks = _compare_clocks(timing, record, now=now, node=node, known_s=known_s, followed=followed)
    if clocks is not None:
        return clocks
    ticks, cut = due(timing, record.tick, now, most=_MAX_DUE)
    over = {run.tick for run in record.runs if run.status is not TickStatus.MISSED}
    ticks = [tick for tick in ticks if tick not in over]  # Decided before a clock was set back.
    if not ticks:
        return Wait(timing.next_after(max(record.tick, now)))
    return _decide_due(policy, record, ticks, cut, now=now, node=node) or Wait(timing.next_after(now))


def _compare_clocks(
    timing: Timing, record: ScheduleRecord, *, now: float, node: str, known_s: float, followed: bool
) -> Wait | Decided | None:
    """Return what to do if this node's clock differs from that of the node that decided last."""
    theirs = record.at + known_s  # What their clock shows now, or more if all nodes were down meanwhile.
    if not record.at or (theirs - _SKEW_S <= now and not (followed and now > theirs + _SKEW_S)):
        return None
    silent_from = timing.next_after(record.tick) + _SKEW_S
    if node != record.node and theirs < silent_from:
        return Wait(now + silent_from - theirs)  # One clock is wrong: the others continue while they can.
    if now > theirs:
        return None
    # The other clock was ahead. Go on by this one, from the moment of that decision.
    return Decided(msgspec.structs.replace(record, tick=now - known_s))


def _decide_due(
    policy: SchedulePolicy, record: ScheduleRecord, ticks: list[float], cut: bool, *, now: float, node: str
) -> Decided | None:
    """Return what becomes of the ticks that are due; None if they wait until the run under way has ended."""
    late = [tick for tick in ticks if now - tick > policy.grace_s]
    wanted = ticks
    if policy.missed == "skip" or (policy.missed == "latest" and len(late) < len(ticks)):
        wanted = ticks[len(late) :]
    elif policy.missed == "latest":
        wanted = ticks[-1:]
    missed = ticks[: len(ticks) - len(wanted)]
    if missed or cut:
        last, count = missed[-1] if missed else ticks[0], max(1, len(missed))
        record = record.with_ticks(TickRecord(tick=last, status=TickStatus.MISSED, count=count))
    if not wanted:
        return Decided(msgspec.structs.replace(record, tick=ticks[-1]))
    tick = wanted[0]
    if policy.overlap == "allow" or not any(run.is_active for run in record.runs):
        return Decided(msgspec.structs.replace(record, tick=tick), tick)
    # Missed ticks wait for their turn: they were due before the run under way began.
    if policy.overlap == "queue" or (policy.missed == "all" and tick in late):
        return Decided(msgspec.structs.replace(record, tick=missed[-1])) if missed else None
    skipped = TickRecord(tick=tick, status=TickStatus.SKIPPED, node=node, started=now)
    return Decided(msgspec.structs.replace(record.with_ticks(skipped), tick=tick))
