"""`@app.leader` and `app.election` in many universes: one leader per token, and soon."""

from pathlib import Path

import pytest
from seeds import few_or_all

from coterie.testing.simulation import Target, UniverseRequest, Verdict, explore_pinned

pytestmark = pytest.mark.ci

FILE = Path(__file__).parent / "leader_scenarios.py"


def seeds(count: int) -> list[UniverseRequest]:
    return [UniverseRequest(seed=seed) for seed in range(count)]


def test_a_new_leader_takes_over_within_120_percent_of_a_lease() -> None:
    results = list(explore_pinned(Target(f"{FILE}:failover"), seeds(10), jobs=2))
    for result in results:
        assert result.verdict is Verdict.OK, f"seed {result.seed}: {result.message}\n{result.detail}"
    assert max(result.value["worst_s"] for result in results) > 1.0


def test_without_faults_candidates_lead_in_the_order_in_which_they_came() -> None:
    for result in explore_pinned(Target(f"{FILE}:in_turn"), seeds(10), jobs=2):
        assert result.verdict is Verdict.OK, f"seed {result.seed}: {result.message}\n{result.detail}"
        assert result.value["terms"] == 18


def test_a_leader_whose_function_has_returned_stays_the_leader() -> None:
    for result in explore_pinned(Target(f"{FILE}:done_once"), seeds(5), jobs=2):
        assert result.verdict is Verdict.OK, f"seed {result.seed}: {result.message}\n{result.detail}"


@few_or_all("universes", 15, 60)
def test_at_most_one_leader_acts_per_token_under_faults(universes: int) -> None:
    results = list(explore_pinned(Target(f"{FILE}:under_faults"), seeds(universes), jobs=2))
    for result in results:
        assert result.verdict is Verdict.OK, f"seed {result.seed}: {result.message}\n{result.detail}"
        assert result.value["acts"] > 20
    assert max(result.value["terms"] for result in results) > 2
    assert sum(result.value["writes"] for result in results) > 5 * universes
