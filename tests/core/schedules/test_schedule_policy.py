"""Which tick is next, and what becomes of those that nobody ran: the decisions, without I/O."""

from typing import Any

import msgspec
import pytest

from coterie._core.schedules import Every, SchedulePolicy, TickRecord, TickStatus
from coterie._core.schedules.policy import Decided, ScheduleRecord, Wait, decide

TENS = Every(10)


def step(record: ScheduleRecord | None, now: float, **policy: Any) -> Wait | Decided:
    """Decide, and add the tick that gets a run to the record, as a node does."""
    decided = decide(TENS, SchedulePolicy(**{"grace_s": 5, **policy}), record, now=now, node="n")
    if isinstance(decided, Wait) or decided.tick is None:
        return decided
    return Decided(
        decided.record.with_ticks(TickRecord(tick=decided.tick, status=TickStatus.RUNNING)), decided.tick
    )


def told(decided: Wait | Decided) -> list[tuple[float, str, int]]:
    assert isinstance(decided, Decided)
    return [(run.tick, run.status.value, run.count) for run in decided.record.runs]


def run_of(decided: Wait | Decided) -> float | None:
    assert isinstance(decided, Decided)
    return decided.tick


def test_ticks_from_before_the_first_start_were_never_due() -> None:
    first = step(None, 101.0)
    assert (told(first), run_of(first)) == ([], None)
    assert isinstance(first, Decided)
    assert step(first.record, 105.0) == Wait(110.0)


def finished(record: ScheduleRecord) -> ScheduleRecord:
    """Return the record once its latest run has succeeded."""
    done = msgspec.structs.replace(record.runs[-1], status=TickStatus.DONE)
    return msgspec.structs.replace(record, runs=(*record.runs[:-1], done))


def test_a_tick_is_run_when_it_is_due_and_not_again() -> None:
    decided = step(ScheduleRecord(tick=101.0), 110.0)
    assert told(decided) == [(110.0, "running", 1)]
    assert isinstance(decided, Decided)
    assert step(decided.record, 112.0) == Wait(120.0)
    assert step(finished(decided.record), 114.0) == Wait(120.0)


DAY_S = 86400.0


def at(
    record: ScheduleRecord, now: float, *, node: str, known_s: float = 0.0, followed: bool = True
) -> Wait | Decided:
    return decide(TENS, SchedulePolicy(), record, now=now, node=node, known_s=known_s, followed=followed)


def test_a_node_whose_clock_jumps_leaves_the_schedule_to_the_other_nodes() -> None:
    record = ScheduleRecord(tick=110.0, at=110.0, node="right")
    assert at(record, DAY_S + 111.0, node="wrong", known_s=1.0) == Wait(DAY_S + 125.0)
    assert at(record, 111.0 - DAY_S, node="wrong", known_s=1.0) == Wait(125.0 - DAY_S)
    alone = at(record, DAY_S + 126.0, node="wrong", known_s=16.0)  # The others did not run the next tick.
    assert isinstance(alone, Decided)


def test_a_decision_made_with_a_fast_clock_does_not_stall_the_schedule() -> None:
    done = TickRecord(tick=100.0, status=TickStatus.DONE)
    record = ScheduleRecord(tick=DAY_S, at=DAY_S, node="wrong", runs=(done,))
    corrected = at(record, 121.0, node="wrong", known_s=30.0)  # Its clock was set right.
    assert isinstance(corrected, Decided)
    assert (corrected.record.tick, corrected.tick) == (91.0, None)
    then = msgspec.structs.replace(corrected.record, at=121.0)  # As the node does.
    assert run_of(step(then, 121.0, grace_s=60)) == 110.0, "the tick of 100 was run before"
    assert at(record, 100.0, node="other", known_s=1.0) == Wait(114.0)
    assert isinstance(at(record, 115.0, node="other", known_s=16.0), Decided), "the other one may have died"


def test_after_all_nodes_were_paused_the_first_to_resume_continues_immediately() -> None:
    record = ScheduleRecord(tick=110.0, at=110.0, node="gone")
    assert run_of(at(record, DAY_S, node="new", followed=False)) is not None


@pytest.mark.parametrize(
    ("missed", "expected", "running"),
    [
        ("skip", [(140.0, "missed", 4)], None),
        ("latest", [(130.0, "missed", 3), (140.0, "running", 1)], 140.0),
        ("all", [(110.0, "running", 1)], 110.0),
    ],
)
def test_missed_ticks_follow_the_missed_policy(missed: str, expected: Any, running: float | None) -> None:
    decided = step(ScheduleRecord(tick=101.0), 148.0, missed=missed)
    assert told(decided) == expected
    assert run_of(decided) == running


@pytest.mark.parametrize("missed", ["skip", "latest"])
def test_a_current_tick_runs_after_the_missed_ticks(missed: str) -> None:
    assert told(step(ScheduleRecord(tick=101.0), 142.0, missed=missed)) == [
        (130.0, "missed", 3),
        (140.0, "running", 1),
    ]


@pytest.mark.parametrize("overlap", ["skip", "queue"])
def test_all_missed_ticks_are_run_one_after_the_other(overlap: str) -> None:
    record, ran = ScheduleRecord(tick=101.0), []
    while isinstance(decided := step(record, 142.0, missed="all", overlap=overlap), Decided):
        assert decided.tick
        ran.append(decided.tick)
        if decided.tick < 130:
            during = step(decided.record, 142.0, missed="all", overlap=overlap)
            assert isinstance(during, Wait), "what was missed did not overlap with it"
        record = finished(decided.record)
    assert ran == [110.0, 120.0, 130.0, 140.0]


@pytest.mark.parametrize("status", [TickStatus.RUNNING, TickStatus.WAITING])
def test_what_becomes_of_a_tick_that_finds_another_run(status: TickStatus) -> None:
    record = ScheduleRecord(tick=110.0, runs=(TickRecord(tick=110.0, status=status, node="m"),))
    assert told(step(record, 121.0, overlap="skip"))[1:] == [(120.0, "skipped", 1)]
    assert isinstance(step(record, 121.0, overlap="queue"), Wait)
    assert told(step(record, 121.0, overlap="allow"))[1:] == [(120.0, "running", 1)]
    assert told(step(finished(record), 122.0, overlap="queue"))[1:] == [(120.0, "running", 1)]


def test_the_tick_history_is_bounded_and_retains_running_ticks() -> None:
    slow = TickRecord(tick=10.0, status=TickStatus.RUNNING)
    record = ScheduleRecord(tick=10.0, runs=(slow,))
    for number in range(2, 200):
        decided = step(record, number * 10.0, overlap="allow")
        assert isinstance(decided, Decided)
        record = finished(decided.record)
    assert slow in record.runs
    assert len(record.runs) == 51
