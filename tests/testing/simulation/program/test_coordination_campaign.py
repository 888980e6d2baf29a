"""What coordination promises is judged without test code: what is right passes, mutants are found."""

import pytest

from coterie.testing.simulation import Verdict

from .test_campaign import explored, found

pytestmark = pytest.mark.nightly


@pytest.mark.parametrize("app", ["locked", "ticking"])
def test_coordination_primitives_keep_their_promises(app: str) -> None:
    progress = explored(f"coordinated:{app}", 5, duration_s=20.0).progress
    assert progress.verdicts == {Verdict.OK: 5}
    assert progress.idle() == []


@pytest.mark.parametrize(
    ("program", "sentence"),
    [("two_holders", " while node-"), ("same_tokens", " acquired with the token 1")],
)
def test_a_lock_with_a_safeguard_taken_away_is_found(program: str, sentence: str) -> None:
    result = found(f"{program}:app", 3, budget=2, duration_s=10.0).result
    assert result.promise == "locks"
    assert sentence in result.message
    assert any(event.detail.get("witness") for event in result.record)


def test_ticks_that_are_decided_without_a_check_are_found() -> None:
    result = explored("unchecked_ticks:app", 60, duration_s=10.0).failing
    assert result is not None
    assert result.promise == "schedules"
    assert " ran '" in result.message  # Both ran a tick, or one ran it when it was over.
