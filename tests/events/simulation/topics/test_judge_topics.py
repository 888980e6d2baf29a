"""`coterie sim` judges topics without test code, and finds repeated effects and zombies."""

import sys
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from oracle_mutants import MUTANTS
from seeds import nightly

from coterie.testing.simulation import Target, UniverseRequest, Verdict, explore_pinned
from coterie.testing.simulation.program import Campaign, Trial

pytestmark = pytest.mark.nightly

HERE = Path(__file__).parent
PATH = (
    str(HERE.parents[2] / "testing/simulation/program/programs"),
    str(HERE.parents[3] / "examples"),
    *sys.path,
)
FAULTS = ("crash", "pause", "scale", "partition", "engine")


@pytest.mark.parametrize(
    ("app", "universes"), [("courier:app", 2), nightly("courier:app", 8), ("fraud:app", 3)]
)
def test_topics_keep_their_promises(app: str, universes: int) -> None:
    campaign = Campaign(
        Trial(app=app, checks="lab.judges", faults=FAULTS, duration_s=30),
        path=PATH,
        seeds=range(universes),
        jobs=1,
    )
    for _ in campaign.run():
        assert campaign.failing is None, campaign.failing.message
    assert campaign.progress.verdicts == {Verdict.OK: universes}
    assert campaign.progress.events > 30 * universes
    assert not campaign.progress.undrained


@pytest.mark.parametrize("name", MUTANTS)
def test_a_missing_safeguard_is_found(name: str) -> None:
    target = Target(f"{HERE / 'oracle_mutants.py'}:mutated", (name,), PATH)
    results: Any = explore_pinned(target, [UniverseRequest(seed=seed) for seed in range(40)], jobs=1)
    with closing(results):
        assert f"topics: {MUTANTS[name].anomaly}" in (result.promise for result in results)
