"""Groups handle each event once, and in order, under every fault of the simulator."""

from pathlib import Path

import pytest
from seeds import few_or_all

from coterie.testing.simulation import Target, UniverseRequest, Verdict, explore_pinned

pytestmark = pytest.mark.nightly

FILE = Path(__file__).parent / "topic_scenarios.py"


@few_or_all("universes", 5, 20)
def test_effects_happen_once_and_in_order(universes: int) -> None:
    requests = [UniverseRequest(seed=seed) for seed in range(universes)]
    for result in explore_pinned(Target(f"{FILE}:under_faults"), requests, jobs=2):
        assert result.verdict is Verdict.OK, f"seed {result.seed}: {result.message}\n{result.detail}"


def test_external_topics_stay_inside_the_universe() -> None:
    (result,) = explore_pinned(Target(f"{FILE}:with_an_external_topic"), [UniverseRequest(seed=1)], jobs=1)
    assert result.verdict is Verdict.OK, f"{result.message}\n{result.detail}"
