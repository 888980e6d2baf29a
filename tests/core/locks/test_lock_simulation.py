"""Locks in many universes: exclusive by their fences, whatever happens; and mutants that are not."""

from pathlib import Path

import pytest
from lock_scenarios import MUTANTS

from coterie.testing.simulation import Target, UniverseRequest, Verdict, explore_pinned

pytestmark = pytest.mark.ci

FILE = Path(__file__).parent / "lock_scenarios.py"


def seeds(count: int) -> list[UniverseRequest]:
    return [UniverseRequest(seed=seed) for seed in range(count)]


def test_fenced_locks_are_mutually_exclusive_under_faults() -> None:
    results = list(explore_pinned(Target(f"{FILE}:under_faults"), seeds(40), jobs=2))
    for result in results:
        assert result.verdict is Verdict.OK, f"seed {result.seed}: {result.message}\n{result.detail}"
        assert result.value["writes"] > 5
    assert len({fired.kind for result in results for fired in result.fired}) >= 8


def test_without_faults_locks_are_granted_in_request_order() -> None:
    for result in explore_pinned(Target(f"{FILE}:calm"), seeds(10), jobs=2):
        assert result.verdict is Verdict.OK, f"seed {result.seed}: {result.message}\n{result.detail}"
        assert result.value["taken"] == 18


@pytest.mark.parametrize("mutant", MUTANTS)
def test_a_missing_safeguard_is_found(mutant: str) -> None:
    found = explore_pinned(Target(f"{FILE}:mutated", (mutant,)), seeds(60), jobs=2)
    try:
        assert any(result.verdict is Verdict.VIOLATED for result in found)
    finally:
        found.close()  # type: ignore[attr-defined]
