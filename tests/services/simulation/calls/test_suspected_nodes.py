"""Calls and the failure detector in universes of faults."""

from pathlib import Path

import pytest
from peers.simulation.detection.test_detection_simulation import verdicts

from coterie.testing.simulation import Verdict

pytestmark = pytest.mark.nightly

SCENARIOS = Path(__file__).with_name("suspicion_scenarios.py")


@pytest.mark.parametrize(
    ("scenario", "universes"),
    [("a_killed_node", 5), ("a_frozen_node", 5)],
)
def test_no_call_goes_to_a_node_that_is_gone(scenario: str, universes: int) -> None:
    for verdict, text in verdicts(SCENARIOS, scenario, universes):
        assert verdict is Verdict.OK, text
