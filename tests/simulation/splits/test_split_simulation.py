"""Split maps keep their promises while partitions move: under faults, and with a crash at every commit."""

from __future__ import annotations

import sys
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
import split_scenarios
import stale_scenarios

from coterie.testing.simulation import Request, Target, Verdict, explore_pinned

pytestmark = pytest.mark.slow("src/coterie/state")

MUTANTS = split_scenarios.MUTANTS | stale_scenarios.MUTANTS
STALE = ("split", "join")


def universes(name: str, count: int, mutant: str = "") -> Any:
    path = Path(__file__).with_name("stale_scenarios.py" if name in STALE else "split_scenarios.py")
    target = Target(f"{path}:scenario", (name, mutant), tuple(sys.path))
    return closing(explore_pinned(target, [Request(seed=seed) for seed in range(1, count + 1)], jobs=1))


def value(result: Any) -> Any:
    assert result.verdict is Verdict.OK, f"seed {result.seed}: {result.message}\n{result.detail}"
    return result.value


@pytest.mark.parametrize(
    ("name", "count"), [("storm", 12), ("race", 3), ("lost_target", 2), ("late_read", 1)]
)
def test_moves_lose_nothing_and_show_nothing_stale(
    name: str, count: int, pytestconfig: pytest.Config
) -> None:
    count = pytestconfig.getoption("--universes") or count
    with universes(name, count) as results:
        assert sum(map(value, results)) > 8 * count, "too few partitions have moved"


@pytest.mark.parametrize("name", ["mover killed", "mover paused", "writer killed", "writer paused"])
def test_a_process_may_stop_at_every_commit(name: str) -> None:
    with universes(name, 100) as results:
        last = next(result for result in results if result.seed > value(result))
    assert last.value >= (20 if "mover" in name else 3)


@pytest.mark.parametrize("name", [*STALE, "mover overtaken"])
def test_a_process_with_an_outdated_view_loses_nothing(name: str, pytestconfig: pytest.Config) -> None:
    with universes(name, pytestconfig.getoption("--universes") or 6) as results:
        for result in results:
            value(result)


@pytest.mark.parametrize("mutant", MUTANTS)
def test_a_missing_safeguard_is_found(mutant: str) -> None:
    with universes(MUTANTS[mutant][0], 40, mutant) as results:
        failed = next((result for result in results if result.verdict is not Verdict.OK), None)
    assert failed is not None
    symptom = "not linearizable" if MUTANTS[mutant][0] == "program" else "AssertionError"
    assert symptom in failed.message + failed.detail, failed.detail


def test_coterie_sim_moves_partitions_and_judges_the_result() -> None:
    with universes("program", 3) as results:
        assert sum(value(result)["moved"] for result in results)
