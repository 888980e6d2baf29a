"""Runs the scenarios of strong maps."""

from typing import Any

import pytest
from seeds import few_or_all
from strong_map_scenarios import (
    batches_in_a_storm,
    expiry_in_a_storm,
    killed_at_a_commit,
    simulate,
    wrong_clock_alone,
    wrong_clocks,
)

pytestmark = pytest.mark.ci

STORMS = (
    expiry_in_a_storm,
    batches_in_a_storm,
)


@pytest.mark.parametrize(
    "scenario",
    [
        wrong_clock_alone,
        wrong_clocks,
    ],
)
def test_strong_maps_keep_their_guarantees_under_faults(scenario: Any) -> None:
    for seed in range(2):
        simulate(scenario, seed)


@few_or_all("seeds", 2, 6)
@pytest.mark.parametrize("scenario", STORMS)
def test_strong_maps_keep_their_guarantees_in_a_fault_storm(scenario: Any, seeds: int) -> None:
    for seed in range(seeds):
        simulate(scenario, seed)


def test_strong_maps_survive_a_node_crash_at_every_commit() -> None:
    seed = 1
    while simulate(killed_at_a_commit, seed) >= seed:
        seed += 1
    assert seed > 6
