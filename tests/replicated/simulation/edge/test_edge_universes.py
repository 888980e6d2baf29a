"""Edges and centre converge, and lose nothing, under all faults. The oracle finds a broken edge."""

import os
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from seeds import nightly

from coterie.testing.simulation import (
    Result,
    Target,
    UniverseRequest,
    UniverseSettings,
    Verdict,
    explore_pinned,
)
from coterie.testing.simulation.program import Trial

pytestmark = pytest.mark.nightly


def universes(scenario: str, count: int) -> Iterator[Result]:
    path, settings = (
        (str(Path(__file__).parent), *sys.path),
        UniverseSettings(max_time_s=40 * 86400, timeout_s=300),
    )
    target = Target(f"edge_scenarios:{scenario}", path=path)
    return explore_pinned(
        target, (UniverseRequest(seed=seed) for seed in range(count)), jobs=1, settings=settings
    )


@pytest.mark.parametrize(
    ("scenario", "count"),
    [("storm", 2), nightly("storm", int(os.getenv("EDGE_UNIVERSES", "8"))), ("month", 1)],
)
def test_edges_converge_and_lose_no_acknowledged_write(scenario: str, count: int) -> None:
    for result in universes(scenario, count):
        assert result.verdict is Verdict.OK, (result.seed, result.message)


@pytest.mark.parametrize(
    ("scenario", "verdict"),
    [("scenario", Verdict.OK), ("never_uploads", Verdict.VIOLATED)],
)
def test_coterie_sim_runs_and_judges_edges(scenario: str, verdict: Verdict) -> None:
    trial = Trial(
        app="edge_tills:app", checks="lab.judges", nodes=2, edges=2, sync="sales", duration_s=10, settle_s=20
    )
    target = Target(f"edge_tills:{scenario}", (trial,), (str(Path(__file__).parent), *sys.path))
    (result,) = explore_pinned(
        target, [UniverseRequest(seed=1)], jobs=1, settings=UniverseSettings(timeout_s=300)
    )
    assert result.verdict is verdict, result.message
    if verdict is Verdict.OK:
        assert result.value["merged"]["writes of edges"]
    else:
        assert "edge-" in result.message
