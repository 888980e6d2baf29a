"""Certificates and roots rotate among real nodes, in universes of faults."""

import sys
from pathlib import Path

import pytest
from seeds import nightly

from coterie.testing.simulation import Target, UniverseRequest, Verdict, explore_pinned

pytestmark = pytest.mark.nightly


@pytest.mark.parametrize(
    ("scenario", "universes"),
    [
        ("rotation_drops_no_call", 1),
        ("rotation_under_faults", 1),
        nightly("rotation_under_faults", 4),
        ("every_certificate_expires", 1),
        ("a_replica_outlives_its_certificate", 1),
    ],
)
def test_certificate_rotation_scenarios_pass_in_every_universe(scenario: str, universes: int) -> None:
    target = Target(f"{Path(__file__).with_name('tls_scenarios.py')}:{scenario}", None, tuple(sys.path))
    for result in explore_pinned(target, [UniverseRequest(seed=seed) for seed in range(universes)], jobs=2):
        assert result.verdict is Verdict.OK, f"seed {result.seed}: {result.message}\n{result.detail}"
