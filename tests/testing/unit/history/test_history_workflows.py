"""The model of workflows accepts what may happen, and names what may not."""

import pytest
from simulated import done

from coterie.testing.history import check

STEPS = ["a", "b", "c"]
PAID, VOIDED = [["charge", "k"]], [["charge", "k"], ["void", "k"]]


def story(did: list[str], calls: list[list[str]], result: str = "") -> str:
    """Return what is said of a run that has ended with `result`, or goes on, and of what it did."""
    read = (1, "read", "x", None, {"did": did, "calls": calls})
    last = (1, "read", "x", None, {"did": STEPS, "calls": PAID})
    run = (0, "run", "x", STEPS, result or "done")
    verdict = check(done(run, read) if result else done(read, run, last), "workflow")
    assert (verdict.status == "ok") == (not verdict.anomaly)
    return verdict.anomaly


@pytest.mark.parametrize(
    ("result", "did", "calls"),
    [
        ("done", STEPS, PAID),
        ("done", STEPS, PAID * 2),
        ("failed", ["a", "b", "undo b", "undo a"], VOIDED),
        ("cancelled", [], []),
        ("cancelled", [], VOIDED[::-1]),
    ],
)
def test_a_run_completes_or_is_undone(result: str, did: list[str], calls: list[list[str]]) -> None:
    assert story(did, calls, result) == ""


@pytest.mark.parametrize(
    ("result", "did", "calls", "anomaly"),
    [
        ("done", ["a", "b"], PAID, "half-done"),
        ("done", ["a", "b", "b", "c"], PAID, "repeated-effect"),
        ("done", ["b", "a", "c"], PAID, "wrong-order"),
        ("done", STEPS, [], "unpaid"),
        ("done", STEPS, VOIDED, "unpaid"),
        ("done", STEPS, [["charge", "k"], ["charge", "l"]], "two-keys"),
        ("failed", ["a", "b", "undo a", "undo b"], VOIDED, "wrong-order"),
        ("failed", ["a", "b", "undo b"], VOIDED, "half-undone"),
        ("cancelled", ["a", "undo a", "b"], VOIDED, "wrong-order"),
        ("cancelled", ["a", "undo a"], PAID, "paid"),
        ("it is parked", [], [], "stuck"),
    ],
)
def test_a_run_that_is_neither_completed_nor_undone_is_detected(
    result: str, did: list[str], calls: list[list[str]], anomaly: str
) -> None:
    assert story(did, calls, result) == anomaly


def test_a_run_has_one_result() -> None:
    read = (1, "read", "x", None, {"did": STEPS, "calls": PAID})
    both = [(0, "run", "x", STEPS, "done"), (0, "run", "x", STEPS, "cancelled"), read]
    assert check(done(*both), "workflow").anomaly == "two-results"


def test_a_run_whose_end_was_not_observed_is_inconclusive() -> None:
    read = (1, "read", "x", None, {"did": STEPS, "calls": PAID})
    assert check(done(read, (0, "run", "x", STEPS, "done")), "workflow").status == "inconclusive"
