"""Edges and centre converge, and lose nothing, under all faults. The oracle finds broken edges."""

import os
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from coterie.testing.simulation import Request, Result, Settings, Target, Verdict, explore_pinned

pytestmark = pytest.mark.slow("src/coterie/edge", "src/coterie/replication", "src/coterie/crdt")


def universes(scenario: str, count: int) -> Iterator[Result]:
    path, settings = (str(Path(__file__).parent), *sys.path), Settings(max_time_s=40 * 86400, timeout_s=300)
    target = Target(f"edge_scenarios:{scenario}", path=path)
    return explore_pinned(target, (Request(seed=seed) for seed in range(count)), jobs=1, settings=settings)


@pytest.mark.parametrize(
    ("scenario", "count"), [("storm", int(os.getenv("EDGE_UNIVERSES", "12"))), ("month", 1)]
)
def test_all_agree_and_nothing_acknowledged_is_lost(scenario: str, count: int) -> None:
    for result in universes(scenario, count):
        assert result.verdict is Verdict.OK, (result.seed, result.message)


@pytest.mark.parametrize("mutant", ["one_writer_for_ever", "forgets_unsent", "forgets_removals"])
def test_a_broken_edge_is_found(mutant: str) -> None:
    assert any(result.verdict is Verdict.VIOLATED for result in universes(mutant, 20))
