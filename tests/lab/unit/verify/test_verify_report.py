"""What a report says about a run."""

import json
from dataclasses import replace

import pytest
from lab.verify.judge import judge
from verify_kit import FAILOVER, GUARANTEES, report

from coterie.testing.history import History


@pytest.mark.parametrize(
    ("lost", "faults", "interrupted", "code", "strict"),
    [
        (False, (), False, 0, 0),
        (True, (), False, 1, 1),
        (True, (FAILOVER,), False, 0, 1),
        (False, (FAILOVER,), False, 0, 0),
        (False, (), True, 130, 130),
        (True, (), True, 1, 1),
    ],
)
def test_the_exit_code_says_whether_a_promise_was_broken(
    lost: bool, faults: tuple[object, ...], interrupted: bool, code: int, strict: int
) -> None:
    told = report(lost=lost, faults=faults, interrupted=interrupted)  # type: ignore[arg-type]
    assert told.exit_code() == code
    assert told.exit_code(strict=True) == strict


def test_a_run_whose_faults_could_not_be_done_decides_nothing() -> None:
    tried = replace(FAILOVER, happened=False, trouble="no replica runs")
    told = report(faults=(tried,))
    assert (told.verdict, told.exit_code()) == ("inconclusive", 3)
    assert "none of the faults could be done" in told.headline
    assert report(faults=(tried, FAILOVER)).exit_code() == 0


def test_the_headline_of_an_interrupted_run_says_so() -> None:
    assert report(interrupted=True).headline == "Interrupted: no promise was seen broken until then"


def test_the_json_report_is_complete() -> None:
    told = json.loads(json.dumps(report(lost=True, faults=(FAILOVER,)).to_json()))
    assert told["engine"] == "redis"
    assert told["settings"] == {"appendfsync": "no"}
    assert told["operations"] == {"ok": 2, "failed": 0, "unknown": 1}
    [fault] = told["faults"]
    assert (fault["kind"], fault["leader"], fault["end_s"]) == ("failover", True, 2.5)
    [part] = told["workloads"]
    assert sum(piece["ok"] for piece in part["availability"]) == 2
    loss, progress = part["promises"]
    assert (loss["standing"], loss["anomaly"]) == ("observed", "lost-element")
    assert loss["why_not"].startswith("failover")
    assert loss["witness"][0]["f"] == "add"
    assert progress["standing"] == "kept"


def test_an_undecided_or_interrupted_run_is_not_ok() -> None:
    assert report().to_json()["verdict"] == "ok"
    assert report(lost=True, interrupted=True).to_json()["verdict"] == "violated"
    assert report(interrupted=True).to_json()["verdict"] == "inconclusive"
    told = report()
    [part] = told.parts
    nothing = replace(part, judgements=tuple(judge(part.workload, History([]), GUARANTEES, ())))
    assert replace(told, parts=(nothing,)).to_json()["verdict"] == "inconclusive"


def test_skipped_parts_are_reported_by_reason() -> None:
    left_out = ["left out: log, lock: not offered", "left out: partition: cannot be done"]
    assert report().remarks == [*left_out, "note: A <note>."]


@pytest.mark.parametrize(
    ("lost", "headline"),
    [(True, "A promise was broken: set, no element lost"), (False, "Every promise was kept")],
)
def test_the_headline_is_the_verdict(lost: bool, headline: str) -> None:
    assert report(lost=lost).headline == headline
