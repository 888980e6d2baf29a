"""Calls from other apps survive a loss of power at each of their commits."""

import sys
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from kill_scenarios import SCENARIOS

from coterie.testing.simulation import Target, UniverseRequest, Verdict, explore_pinned

pytestmark = pytest.mark.nightly


def universes(victim: str) -> Any:
    target = Target(f"{Path(__file__).with_name('kill_scenarios.py')}:dying", (victim,), tuple(sys.path))
    return closing(explore_pinned(target, [UniverseRequest(seed=seed) for seed in range(30)], jobs=1))


@pytest.mark.parametrize("victim", SCENARIOS)
def test_a_host_may_die_at_every_commit(victim: str) -> None:
    with universes(victim) as results:
        for result in results:
            assert result.verdict is Verdict.OK, f"commit {result.seed}: {result.message}\n{result.detail}"
            if result.seed > result.value:
                break
    assert result.seed > result.value >= 4
