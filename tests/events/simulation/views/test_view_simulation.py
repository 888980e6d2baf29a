"""Views count each event once and call back once: under faults, and while their version changes."""

from pathlib import Path
from typing import Any

import pytest
from seeds import nightly

from coterie.testing.simulation import Target, UniverseRequest, Verdict, explore_pinned

pytestmark = pytest.mark.nightly


def universes(count: int, scenario: str, *arguments: object) -> Any:
    target = Target(f"{Path(__file__).with_name('view_scenarios.py')}:{scenario}", arguments or None)
    return explore_pinned(target, [UniverseRequest(seed=seed) for seed in range(count)], jobs=1)


@pytest.mark.parametrize(
    "versions", [nightly((1, 2)), (1, 2, 1), nightly((1, 2, 3))], ids=["upgrade", "rollback", "twice"]
)
def test_results_and_callbacks_are_exact(versions: tuple[int, ...]) -> None:
    for result in universes(2, "deploying", versions):
        assert result.verdict is Verdict.OK, f"seed {result.seed}: {result.message}\n{result.detail}"


def test_views_survive_a_node_crash_at_every_commit() -> None:
    (undisturbed,) = universes(1, "dying")
    assert undisturbed.verdict is Verdict.OK, undisturbed.detail
    assert undisturbed.value > 15
    for result in universes(undisturbed.value + 1, "dying"):
        assert result.verdict is Verdict.OK, f"commit {result.seed}: {result.message}\n{result.detail}"


def test_views_survive_a_takeover_under_load() -> None:
    for result in universes(2, "racing"):
        assert result.verdict is Verdict.OK, f"seed {result.seed}: {result.message}\n{result.detail}"
