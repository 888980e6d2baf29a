"""The audit of determinism: many universes twice, out of different interpreters, with equal traces."""

import sys
from pathlib import Path

import pytest
from seeds import nightly

from coterie.testing.simulation import Target
from coterie.testing.simulation.program import Trial
from coterie.testing.simulation.universes.audit import audit

pytestmark = pytest.mark.nightly

HERE = Path(__file__).parent
EXAMPLES = HERE.parents[2] / "examples"


@pytest.mark.parametrize(
    ("scenario", "seeds"),
    [
        ("scenarios.py:noisy", 60),
        ("scenarios.py:forgetful", 30),
        ("shop_scenario.py:shop", 2),
        nightly("shop_scenario.py:shop", 20),
    ],
)
def test_every_seed_is_deterministic(scenario: str, seeds: int) -> None:
    target = Target(str(HERE / scenario), None, (str(EXAMPLES), *sys.path))
    assert [str(each) for each in audit(target, range(seeds), jobs=2)] == []


@pytest.mark.parametrize(
    ("app", "seeds"),
    [("shop:app", 2), nightly("shop:app", 8), nightly("counters:keyed", 3), ("coordinated:locked", 3)],
)
def test_every_trial_of_an_app_is_deterministic(app: str, seeds: int) -> None:
    path = (str(EXAMPLES), str(HERE / "program" / "programs"), *sys.path)
    trial = Trial(app=app, checks="lab.judges", duration_s=30.0)
    target = Target("coterie.testing.simulation.program.scenario:scenario", (trial,), path)
    assert [str(each) for each in audit(target, range(seeds), jobs=2)] == []


@pytest.mark.parametrize("scenario", ["reads_a_real_clock", "sends_an_address"])
def test_the_audit_finds_nondeterminism(scenario: str) -> None:
    (found,) = audit(Target(str(HERE / f"scenarios.py:{scenario}")), [7])
    assert found.first.digest != found.second.digest
    assert "seed 7 differs" in str(found)
