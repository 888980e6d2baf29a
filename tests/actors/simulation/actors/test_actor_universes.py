"""`coterie sim` finds no fault in apps with actors, and its oracle finds a broken node."""

import sys
from pathlib import Path
from typing import Any

import pytest

from coterie.testing.simulation import Verdict
from coterie.testing.simulation.program import Campaign, Trial

pytestmark = pytest.mark.nightly

HERE = Path(__file__).parent

PROGRAM = """
if not hasattr(App, "broken"):  # Every host imports this, and all share Coterie.
    from safeguards import switch_off
    App.broken = switch_off("actors: saving on the version that was read")
"""


def run(module: str, folder: Path, universes: int, **options: Any) -> Campaign:
    trial = Trial(app=f"{module}:app", checks="lab.judges", **options)
    campaign = Campaign(trial, path=(str(folder), *sys.path), seeds=range(universes))
    for _ in campaign.run():
        pass
    return campaign


@pytest.mark.parametrize(
    ("module", "folder"), [("tally", HERE), ("purses", HERE), ("auction", HERE.parents[3] / "examples")]
)
def test_promises_hold_under_all_faults(module: str, folder: Path) -> None:
    campaign = run(module, folder, 2, duration_s=15, intensity=2)
    assert campaign.failing is None, campaign.failing.message
    assert campaign.progress.verdicts == {Verdict.OK: 2}
    assert campaign.progress.messages > 50


def test_a_rolling_upgrade_keeps_all_promises(tmp_path: Path) -> None:
    old = (HERE / "purses.py").read_text()
    new = old.replace("    sent: int = 0\n", "    sent: int = 0\n    currency: str = 'EUR'\n")
    assert new != old
    (tmp_path / "purses.py").write_text(new)
    campaign = run("purses", tmp_path, 2, duration_s=20, old=(str(HERE),))
    assert campaign.progress.verdicts == {Verdict.OK: 2}


def test_the_oracle_finds_a_broken_node(tmp_path: Path) -> None:
    (tmp_path / "broken.py").write_text((HERE / "tally.py").read_text() + PROGRAM)
    campaign = run("broken", tmp_path, 1, duration_s=5, faults=())
    assert campaign.failing is not None
    assert "overwrote version" in campaign.failing.message
