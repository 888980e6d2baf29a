"""The timeline of a run: when each step began, how long it took, and how it ended."""

import click
import pytest

from coterie._core.effects import StepRecord
from coterie._core.replay.compatibility import Replayed
from coterie._core.runs.causes import Cause
from coterie._core.runs.journal import StepDetail
from coterie._core.runs.state import (
    RunOutcome,
    RunProgress,
    RunRecord,
    RunRequest,
    Status,
    Wait,
    encode,
)
from coterie._ops.admin.timeline import steps_of
from coterie._ops.cli.workflow_timeline import lines
from coterie.errors import Outcome

BEGAN = 1_000_000_000.0


def run_in(status: Status, **parts: object) -> RunRecord:
    request = RunRequest(arguments=b"", digest=b"", created=BEGAN)
    return RunRecord(
        workflow="trip", id="1", status=status, request=request, progress=RunProgress(began=BEGAN), **parts
    )


def record(
    name: str, at: float, took_s: float = 0.0, *, result: bytes = b"\xc0", **detail: object
) -> StepRecord:
    return StepRecord(name, result, encode(StepDetail(BEGAN + at, b"arguments", took_s=took_s, **detail)))  # type: ignore[arg-type]


def call(name: str, at: float, result: bytes) -> StepRecord:
    return StepRecord(name, result, encode(StepDetail(BEGAN + at)))


def test_a_run_with_branches_waits_and_a_failure_fits_into_80_columns() -> None:
    declined = Cause("Declined", "the card has a limit", "", Outcome.UNKNOWN)
    records = {
        "reserve.1": record("reserve", 0),
        "flight.1": record("book flight", 4, 4),
        "signal.guests.1": call("signal guests", 6, b"\x02"),
        "seat.1": record("book seat", 10, 2, attempts=3),
        "timer.4.1": StepRecord("sleep", b"", encode(StepDetail(BEGAN + 20, took_s=10))),
        "charge.1": record("charge", 30, 10, result=b"", cause=declined),
        "charge.1-undo": record("undo charge", 35, 5),
        "reserve.1-undo": record("undo reserve", 40),
    }
    steps = steps_of(
        run_in(Status.FAILED, outcome=RunOutcome(ended=BEGAN + 40)), records, Replayed(), BEGAN + 99
    )
    assert [click.unstyle(line) for line in lines(steps, 80)] == [
        "step              began        took  40.0 s in all",
        "1  reserve        01:46:40           █",
        "2  book flight    01:46:40    4.0 s  ██",
        "3  signal guests  01:46:44    2.0 s    ░                      waited",
        "4  book seat      01:46:48    2.0 s      ██                   3 tries",
        "5  sleep          01:46:50   10.0 s       ░░░░░░░             waited",
        "6  charge         01:47:00   10.0 s             ▒▒▒▒▒▒        failed",
        "     error       Declined: the card has a limit",
        "6  undo charge    01:47:10    5.0 s                   ▓▓▓     undone",
        "1  undo reserve   01:47:20                                  ▓  undone",
    ]


@pytest.mark.parametrize(
    ("at", "replayed", "expected"),
    [
        (run_in(Status.RUNNING), Replayed(open=[("000002", "charge")]), ("charge", "in progress", 4.0, 5.0)),
        (
            run_in(Status.WAITING, wait=Wait(signals=("ok",))),
            Replayed(open=[("000002", "signal ok")]),
            ("signal ok", "waits", 4.0, 5.0),
        ),
        (run_in(Status.PARKED), Replayed(open=[("000002", "charge")]), ("charge", "next", None, None)),
        (
            run_in(Status.RUNNING, outcome=RunOutcome(cause=Cause("Declined", "", "", Outcome.UNKNOWN))),
            Replayed(undo=["reserve", "greet"]),
            ("undo reserve", "in progress", None, None),
        ),
    ],
)
def test_the_timeline_shows_the_current_step_after_the_recorded_steps(
    at: RunRecord, replayed: Replayed, expected: tuple[object, ...]
) -> None:
    last = steps_of(at, {"000001": record("reserve", 4, 1)}, replayed, BEGAN + 9)[-1]
    began = None if last.began is None else last.began - BEGAN
    assert (last.step, last.state, began, last.took_s) == expected


def test_a_long_timeline_is_cut_and_one_of_several_days_has_dates() -> None:
    records = {f"{number:06}": record(f"step {number}", number * 3600) for number in range(1, 151)}
    shown = [
        click.unstyle(line)
        for line in lines(
            steps_of(run_in(Status.DONE, outcome=RunOutcome(ended=1)), records, Replayed(), 0), 80
        )
    ]
    assert len(shown) == 102
    assert shown[0] == "(the last 100 of 150 steps; --json prints all)"
    assert "step 150  2001-09-15 07:46:40" in shown[-1]
    assert max(map(len, shown)) <= 80
