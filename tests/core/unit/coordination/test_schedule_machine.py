"""Which tick is next, and what becomes of those that nobody ran: the decisions, without I/O."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest

from coterie._core.ports.store import Change, ChangeBatch
from coterie._core.work.schedules import Every, Run, SchedulePolicy, TickStatus
from coterie._core.work.schedules.machine import Decided, ScheduleRecord, ScheduleView, Wait, decide, replaced

TENS = Every(10)


def step(
    record: ScheduleRecord | None, now: float, alive: tuple[float, ...] = (), **policy: Any
) -> Wait | Decided:
    chosen = SchedulePolicy(**{"grace_s": 5, **policy})
    return decide(TENS, chosen, record, set(alive), now=now, node="n")


def told(decided: Wait | Decided) -> list[tuple[float, str, int]]:
    assert isinstance(decided, Decided)
    return [(run.tick, run.status.value, run.count) for run in decided.record.runs]


def run_of(decided: Wait | Decided) -> Run | None:
    assert isinstance(decided, Decided)
    return decided.run


def test_ticks_from_before_the_first_start_were_never_due() -> None:
    first = step(None, 101.0)
    assert (told(first), run_of(first)) == ([], None)
    assert isinstance(first, Decided)
    assert step(first.record, 105.0) == Wait(110.0)


def finished(record: ScheduleRecord, run: Run) -> ScheduleRecord:
    return replaced(record, run, msgspec.structs.replace(run, status=TickStatus.DONE))


def test_a_tick_is_run_when_it_is_due_and_not_again() -> None:
    decided = step(ScheduleRecord(tick=101.0), 110.0)
    assert told(decided) == [(110.0, "running", 1)]
    assert isinstance(decided, Decided)
    assert step(decided.record, 112.0, alive=(110.0,)) == Wait(120.0)
    assert decided.run
    over = finished(decided.record, decided.run)
    assert [run.status for run in over.runs] == [TickStatus.DONE]
    assert step(over, 114.0) == Wait(120.0)


DAY_S = 86400.0


def at(
    record: ScheduleRecord, now: float, *, node: str, known_s: float = 0.0, followed: bool = True
) -> Wait | Decided:
    return decide(
        TENS, SchedulePolicy(), record, set(), now=now, node=node, known_s=known_s, followed=followed
    )


def test_a_node_whose_clock_jumps_leaves_the_schedule_to_the_others_while_they_go_on() -> None:
    record = ScheduleRecord(tick=110.0, at=110.0, node="right")
    assert at(record, DAY_S + 111.0, node="wrong", known_s=1.0) == Wait(DAY_S + 125.0)
    assert at(record, 111.0 - DAY_S, node="wrong", known_s=1.0) == Wait(125.0 - DAY_S)
    alone = at(record, DAY_S + 126.0, node="wrong", known_s=16.0)  # The others did not run the next tick.
    assert isinstance(alone, Decided)


def test_what_a_clock_that_was_ahead_has_decided_does_not_hold_up_the_schedule() -> None:
    done = Run(tick=100.0, status=TickStatus.DONE)
    record = ScheduleRecord(tick=DAY_S, at=DAY_S, node="wrong", runs=(done,))
    corrected = at(record, 121.0, node="wrong", known_s=30.0)  # Its clock was set right.
    assert isinstance(corrected, Decided)
    assert (corrected.record.tick, corrected.run) == (91.0, None)
    then = msgspec.structs.replace(corrected.record, at=121.0)  # As the node does.
    assert run_of(step(then, 121.0, grace_s=60)) == Run(
        tick=110.0, status=TickStatus.RUNNING, node="n", started=121.0
    ), "the tick of 100 was run before"
    assert at(record, 100.0, node="other", known_s=1.0) == Wait(114.0)
    assert isinstance(at(record, 115.0, node="other", known_s=16.0), Decided), "the other one may have died"


def test_after_a_pause_of_all_nodes_the_first_one_back_goes_on_at_once() -> None:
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
def test_what_becomes_of_missed_ticks(missed: str, expected: Any, running: float | None) -> None:
    decided = step(ScheduleRecord(tick=101.0), 148.0, missed=missed)
    assert told(decided) == expected
    assert (None if run_of(decided) is None else run_of(decided).tick) == running  # type: ignore[union-attr]


@pytest.mark.parametrize("missed", ["skip", "latest"])
def test_a_tick_in_time_is_run_after_those_that_were_missed(missed: str) -> None:
    assert told(step(ScheduleRecord(tick=101.0), 142.0, missed=missed)) == [
        (130.0, "missed", 3),
        (140.0, "running", 1),
    ]


@pytest.mark.parametrize("overlap", ["skip", "queue"])
def test_all_missed_ticks_are_run_one_after_the_other(overlap: str) -> None:
    record, ran = ScheduleRecord(tick=101.0), []
    while isinstance(decided := step(record, 142.0, missed="all", overlap=overlap), Decided):
        assert decided.run
        ran.append(decided.run.tick)
        if decided.run.tick < 130:
            during = step(decided.record, 142.0, (decided.run.tick,), missed="all", overlap=overlap)
            assert isinstance(during, Wait), "what was missed did not overlap with it"
        after = finished(decided.record, decided.run)
        assert after
        record = after
    assert ran == [110.0, 120.0, 130.0, 140.0]


def test_what_becomes_of_a_tick_that_finds_another_run() -> None:
    record = ScheduleRecord(tick=110.0, runs=(Run(tick=110.0, status=TickStatus.RUNNING, node="m"),))
    busy = {"alive": (110.0,)}
    assert told(step(record, 121.0, overlap="skip", **busy))[1:] == [(120.0, "skipped", 1)]
    assert isinstance(step(record, 121.0, overlap="queue", **busy), Wait)
    assert told(step(record, 121.0, overlap="allow", **busy))[1:] == [(120.0, "running", 1)]
    over = finished(record, record.runs[0])
    assert told(step(over, 122.0, overlap="queue"))[1:] == [(120.0, "running", 1)]


def test_what_becomes_of_a_run_whose_node_died() -> None:
    dead = Run(tick=110.0, status=TickStatus.RUNNING, node="m")
    record = ScheduleRecord(tick=110.0, runs=(dead,))
    again = run_of(step(record, 112.0))
    assert again is not None
    assert (again.tick, again.attempt, again.node) == (110.0, 2, "n")
    assert told(step(record, 112.0, crashed="leave")) == [(110.0, "crashed", 1)]
    tenth = ScheduleRecord(tick=110.0, runs=(Run(tick=110.0, status=TickStatus.RUNNING, attempt=10),))
    assert told(step(tenth, 112.0)) == [(110.0, "running", 1)], "its neighbour may have killed those nodes"
    # The dead one comes back and wants to say that it is done: it is not its run any more.
    decided = step(record, 112.0)
    assert isinstance(decided, Decided)
    assert finished(decided.record, dead) == decided.record


def test_the_history_is_bounded_and_running_ones_stay_in_it() -> None:
    record: ScheduleRecord = ScheduleRecord(tick=0.0)
    slow = None
    for number in range(1, 200):
        alive = (10.0,) if slow else ()
        decided = step(record, number * 10.0, alive=alive, overlap="allow")
        assert isinstance(decided, Decided)
        assert decided.run
        if slow is None:
            slow, record = decided.run, decided.record
            continue
        after = finished(decided.record, decided.run)
        assert after
        record = after
    assert slow in record.runs
    assert len(record.runs) <= 51


def test_a_snapshot_that_was_under_way_takes_back_nothing_that_this_node_wrote_since() -> None:
    encode = msgspec.msgpack.Encoder().encode
    run = Run(tick=10.0, status=TickStatus.RUNNING, node="a")
    mine = ScheduleRecord(tick=10.0, runs=(run,))
    view = ScheduleView(record=mine, version=7, alive={10.0: 7})
    for changes in ((), (Change("p/record", encode(ScheduleRecord(tick=0.0)), 5),)):
        view.apply(ChangeBatch(6, changes, snapshot=True), "p/")
        assert (view.record, view.version, view.alive) == (mine, 7, {10.0: 7})
    view.apply(ChangeBatch(8, (Change("p/record", encode(mine), 7),), snapshot=True), "p/")
    assert (view.record, view.alive) == (mine, {})
    view.apply(ChangeBatch(9, (), snapshot=True), "p/")
    assert view.record is None
