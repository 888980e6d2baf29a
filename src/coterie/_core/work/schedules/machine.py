"""What happens to each tick of a schedule: the decisions, without I/O.

The Store has one record for each schedule: the last tick that was decided, and how the latest ones ended. A
node that finds a tick due replaces the record on the condition that it is unchanged, so exactly one node
decides each tick. While a run is under way, a key beside the record lives under the lease of its node. If the
record says `running` and there is no such key, the node has died.

    (not due) --due--> running --returned-----------------> done
       |                  |----gave up--------------------> failed
       |                  |----gave up after an effect----> parked; a person makes it waiting, or failed
       |                  |----its node stops-------------> waiting, and then running on another node
       |                  '----its node died--------------> running, a further attempt; or crashed
       |--too late----------------------------------------> missed
       '--another run is still under way------------------> skipped

The commit that ends a run also deletes its journal. Where it cannot, it marks the run as stale, and any node
deletes the journal before it decides anything else.
"""

from __future__ import annotations

import enum
import math
from collections.abc import Callable, Set
from typing import Annotated, Literal, TypeAlias

import msgspec

from ...errors import NotFound
from ...ports.codec import record_decoder
from ...ports.ranges import DAY_S, Range, check_fields
from ...ports.store import ABSENT, ChangeBatch
from .cron import Every, Timing, due

__all__ = [
    "MAX_PARKED",
    "Decided",
    "Run",
    "SchedulePolicy",
    "ScheduleRecord",
    "ScheduleView",
    "TickStatus",
    "Unparking",
    "Wait",
    "decide",
    "default_policy",
    "read_record",
    "replaced",
    "unparked",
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
    """It was resumed, or its node has stopped. It continues as soon as a node can take it."""
    CRASHED = "crashed"
    """Its node died or lost its lease, and the policy does not run it again."""
    MISSED = "missed"
    """No node was up in time. One entry stands for all such ticks in a row."""
    SKIPPED = "skipped"
    """Another run was still under way."""


class Run(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A tick and how it ended. Times are in seconds since 1970, by the clock of the node."""

    tick: float
    status: TickStatus
    node: str = ""
    started: float = 0.0
    ended: float = 0.0
    attempt: int = 1
    """How often a node has taken it."""
    deaths: int = 0
    """How many nodes in a row have died while they ran it."""
    tries: int = 1
    """How often the last node has run it."""
    count: int = 1
    """How many ticks this stands for; more than one only if they were missed."""
    error: str = ""
    is_stale: bool = False
    """Whether it has a journal that is yet to be deleted."""


class ScheduleRecord(msgspec.Struct, frozen=True, kw_only=True):
    """The record of a schedule in the Store."""

    tick: float
    """The last tick that was decided."""
    runs: tuple[Run, ...] = ()
    """The latest ticks, the newest last."""
    at: float = 0.0
    """When the tick was decided, by the clock of the node that did."""
    node: str = ""
    """The node that decided it."""
    paused: bool = False
    """Whether no further tick begins."""
    requested: float | msgspec.UnsetType = msgspec.UNSET
    """When somebody asked for an extra run that has not begun yet. That time is its tick."""
    definition: bytes = b""
    """What to run and when, if the schedule was added at run time."""

    @property
    def parked(self) -> list[Run]:
        """The ticks that wait for a person, the oldest first."""
        return [run for run in self.runs if run.status is TickStatus.PARKED]

    @property
    def failed(self) -> Run | None:
        """The last run that has ended, if it has failed and the schedule is not paused."""
        ended = [run for run in self.runs if run.status in {"done", "failed", "crashed", "parked"}]
        return ended[-1] if ended and ended[-1].status in {"failed", "crashed"} and not self.paused else None


read_record: Callable[[bytes], ScheduleRecord] = record_decoder(ScheduleRecord, "a schedule")
"""Return the record in an entry of the Store; raise `CorruptData` if there is none."""


class ScheduleView(msgspec.Struct):
    """The record of a schedule and its runs under way, as one node knows them."""

    record: ScheduleRecord | None = None
    version: int = ABSENT
    alive: dict[float, int] = msgspec.field(default_factory=dict)
    """The version of each run's key, by its tick."""

    def apply(self, batch: ChangeBatch, prefix: str) -> None:
        """Take over a batch from a watch of `prefix`, except for what this node has changed since."""
        if batch.snapshot:
            self.alive = {tick: version for tick, version in self.alive.items() if version > batch.revision}
            newer = self.version > batch.revision
            if not newer and not any(change.key == f"{prefix}record" for change in batch.changes):
                self.record, self.version = None, ABSENT
        for change in batch.changes:
            kind, _, text = change.key[len(prefix) :].partition("/")
            if kind == "record":
                if change.value is None:
                    self.record, self.version = None, ABSENT
                elif change.version > self.version:
                    self.record, self.version = read_record(change.value), change.version
            elif change.value is None:
                self.alive.pop(float(text), None)
            else:
                self.alive[float(text)] = change.version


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
    tries: Annotated[int, Range(1, 1000)] = 10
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
    """Replace the record by `record`; if that succeeds, begin `run`."""

    record: ScheduleRecord
    run: Run | None
    dead: Run | None = None
    """A run that has crashed for good. The commit must check that its key is really gone."""
    stale: Run | None = None
    """A run whose journal is to be deleted first."""


def decide(
    timing: Timing,
    policy: SchedulePolicy,
    record: ScheduleRecord | None,
    alive: Set[float],
    *,
    now: float,
    node: str,
    known_s: float = 0.0,
    followed: bool = False,
) -> Wait | Decided:
    """Return what `node` should do at `now`, given the record and the ticks whose runs are `alive`.

    The node has known the record for `known_s`. `followed` says that it saw the last decision being made.
    """
    if record is None:
        return Decided(ScheduleRecord(tick=now), None)  # A new schedule: earlier ticks do not count.
    if (unfinished := _continue_run(policy, record, alive, now, node)) is not None:
        return unfinished
    if len(record.parked) >= MAX_PARKED:
        return Wait(math.inf)
    if record.requested is not msgspec.UNSET:
        run = Run(tick=record.requested, status=TickStatus.RUNNING, node=node, started=now)
        return Decided(_advanced(record, record.tick, [*record.runs, run]), run)
    if record.paused:
        return Wait(math.inf)
    clocks = _compare_clocks(timing, record, now=now, node=node, known_s=known_s, followed=followed)
    if clocks is not None:
        return clocks
    ticks, cut = due(timing, record.tick, now, most=_MAX_DUE)
    over = {run.tick for run in record.runs if run.status is not TickStatus.MISSED}
    ticks = [tick for tick in ticks if tick not in over]  # Decided before a clock was set back.
    if not ticks:
        return Wait(timing.next_after(max(record.tick, now)))
    decided = _decide_due(policy, record, ticks, cut, alive=alive, now=now, node=node)
    return decided or Wait(timing.next_after(now))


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
    return Decided(msgspec.structs.replace(record, tick=now - known_s), None)


def _decide_due(
    policy: SchedulePolicy,
    record: ScheduleRecord,
    ticks: list[float],
    cut: bool,
    *,
    alive: Set[float],
    now: float,
    node: str,
) -> Decided | None:
    """Return what becomes of the ticks that are due; None if they wait until the run under way has ended."""
    late = [tick for tick in ticks if now - tick > policy.grace_s]
    wanted = ticks
    if policy.missed == "skip" or (policy.missed == "latest" and len(late) < len(ticks)):
        wanted = ticks[len(late) :]
    elif policy.missed == "latest":
        wanted = ticks[-1:]
    missed = ticks[: len(ticks) - len(wanted)]
    runs = list(record.runs)
    if missed or cut:
        runs.append(
            Run(tick=missed[-1] if missed else ticks[0], status=TickStatus.MISSED, count=max(1, len(missed)))
        )
    if not wanted:
        return Decided(_advanced(record, ticks[-1], runs), None)
    tick = wanted[0]
    if alive and policy.overlap != "allow":
        # Missed ticks wait for their turn: they were due before the run under way began.
        if policy.overlap == "queue" or (policy.missed == "all" and tick in late):
            if not missed:
                return None
            return Decided(_advanced(record, missed[-1], runs), None)
        runs.append(Run(tick=tick, status=TickStatus.SKIPPED, node=node, started=now))
        return Decided(_advanced(record, tick, runs), None)
    run = Run(tick=tick, status=TickStatus.RUNNING, node=node, started=now)
    return Decided(_advanced(record, tick, [*runs, run]), run)


def _continue_run(
    policy: SchedulePolicy, record: ScheduleRecord, alive: Set[float], now: float, node: str
) -> Decided | None:
    """Return what to do for a run that is stale, has lost its node, or waits. None if there is none."""
    for run in record.runs:
        if run.is_stale:
            return Decided(
                replaced(record, run, msgspec.structs.replace(run, is_stale=False)), None, stale=run
            )
        has_died = run.status is TickStatus.RUNNING and run.tick not in alive
        if has_died and policy.crashed == "leave":
            over = msgspec.structs.replace(run, status=TickStatus.CRASHED, ended=now, is_stale=True)
            return Decided(replaced(record, run, over), None, dead=run)
        if has_died or (run.status is TickStatus.WAITING and _has_room(policy, record)):
            # The `Supervisor` limits the deaths: only it can tell the guilty run from its neighbours.
            again = Run(
                tick=run.tick,
                status=TickStatus.RUNNING,
                node=node,
                started=now,
                attempt=run.attempt + 1,
                deaths=run.deaths + 1 if has_died else 0,
            )
            return Decided(replaced(record, run, again), again)
    return None


def _has_room(policy: SchedulePolicy, record: ScheduleRecord) -> bool:
    return policy.overlap == "allow" or not any(run.status is TickStatus.RUNNING for run in record.runs)


def unparked(record: ScheduleRecord, tick: float, how: Unparking) -> ScheduleRecord:
    """Return the record after a person has settled a parked tick. Raises `NotFound` if it is not parked."""
    run = next((run for run in record.parked if round(run.tick, 6) == round(tick, 6)), None)
    if run is None:
        parked = ", ".join(str(run.tick) for run in record.parked)
        raise NotFound(f"the tick {tick} is not parked", hint=f"parked are: {parked or 'none'}")
    status = TickStatus.FAILED if how == "end" else TickStatus.WAITING
    return replaced(record, run, msgspec.structs.replace(run, status=status, is_stale=how != "resume"))


def replaced(record: ScheduleRecord, old: Run, new: Run) -> ScheduleRecord:
    """Return the record with `new` in the place of `old`."""
    return msgspec.structs.replace(record, runs=tuple(new if run == old else run for run in record.runs))


def _advanced(record: ScheduleRecord, tick: float, runs: list[Run]) -> ScheduleRecord:
    """Return the record once all up to `tick` is decided. It forgets old runs that are over."""
    keep = _KEEP_STORED if record.definition else _KEEP
    open_ = (TickStatus.RUNNING, TickStatus.PARKED, TickStatus.WAITING)
    last = max(runs, key=lambda run: run.ended)  # Ticks skipped during a long run must not push it out.
    kept = [run for run in runs[:-keep] if run.status in open_ or (run is last and run.ended)]
    return msgspec.structs.replace(record, tick=tick, runs=(*kept, *runs[-keep:]), requested=msgspec.UNSET)
