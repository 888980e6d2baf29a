"""Detection among real nodes in universes of faults."""

import sys
from pathlib import Path

import pytest

from coterie.testing.simulation import Target, UniverseRequest, Verdict, explore_pinned

pytestmark = pytest.mark.nightly

SCENARIOS = Path(__file__).with_name("detection_scenarios.py")


def verdicts(file: Path, scenario: str, universes: int) -> list[tuple[Verdict, str]]:
    target = Target(f"{file}:{scenario}", None, tuple(sys.path))
    found = explore_pinned(target, [UniverseRequest(seed=seed) for seed in range(universes)], jobs=2)
    return [(result.verdict, f"seed {result.seed}: {result.message}\n{result.detail}") for result in found]


@pytest.mark.parametrize(
    ("scenario", "universes"),
    [("cut_off_from_the_store", 3), ("weather", 12)],
)
def test_failure_detection_scenarios_pass_in_every_universe(scenario: str, universes: int) -> None:
    for verdict, text in verdicts(SCENARIOS, scenario, universes):
        assert verdict is Verdict.OK, text
