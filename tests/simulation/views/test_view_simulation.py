"""Views count each event once and call back once: under faults, and while their version changes."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from coterie.testing.simulation import Request, Target, Verdict, explore_pinned

RACES = (
    "views: a standby stays behind",
    "views: the live version stops",
    "views: catching up before a takeover",
)
"""The safeguards that only a takeover under load needs."""
UPGRADES = (
    "views: a standby has no effects",
    "views: replacing old results",
    "views: closing a window once",
    "views: waiting for the slowest partition",
)


def universes(count: int, scenario: str, *arguments: object) -> Any:
    target = Target(f"{Path(__file__).with_name('view_scenarios.py')}:{scenario}", arguments or None)
    return explore_pinned(target, [Request(seed=seed) for seed in range(count)], jobs=1)


@pytest.mark.parametrize("versions", [(1, 2), (1, 2, 1), (1, 2, 3)], ids=["upgrade", "rollback", "twice"])
def test_results_and_callbacks_are_exact(versions: tuple[int, ...]) -> None:
    for result in universes(2, "deploying", versions, True):
        assert result.verdict is Verdict.OK, f"seed {result.seed}: {result.message}\n{result.detail}"


@pytest.mark.engines
def test_the_node_may_die_at_every_commit() -> None:
    (undisturbed,) = universes(1, "dying")
    assert undisturbed.verdict is Verdict.OK, undisturbed.detail
    assert undisturbed.value > 15
    for result in universes(undisturbed.value + 1, "dying"):
        assert result.verdict is Verdict.OK, f"commit {result.seed}: {result.message}\n{result.detail}"


def test_a_takeover_under_load() -> None:
    for result in universes(2, "racing", ""):
        assert result.verdict is Verdict.OK, f"seed {result.seed}: {result.message}\n{result.detail}"


@pytest.mark.engines
@pytest.mark.parametrize("mutant", UPGRADES + RACES)
def test_a_missing_safeguard_is_found(mutant: str) -> None:
    scenario: Any = ("racing",) if mutant in RACES else ("deploying", (1, 2), False)
    with closing(universes(8, *scenario, mutant)) as results:
        assert any(result.verdict is Verdict.VIOLATED for result in results)
