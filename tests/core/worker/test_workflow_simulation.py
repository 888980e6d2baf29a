"""Workflows complete or are undone, each effect once, under every fault; and mutants."""

import re
from pathlib import Path

import pytest
from ownership_scenarios import SCENARIOS
from seeds import SEED, few_or_all

from coterie.testing.simulation import Target, UniverseRequest, Verdict, explore_pinned

pytestmark = pytest.mark.ci

FILE = Path(__file__).parent / "workflow_scenarios.py"
QUEUES = Path(__file__).parent / "queue_scenarios.py"
OWNERSHIP = Path(__file__).parent / "ownership_scenarios.py"


@few_or_all("universes", 6, 20)
def test_every_trip_completes_or_is_undone(universes: int) -> None:
    trips = 0
    for result in explore_pinned(
        Target(f"{FILE}:under_faults"), [UniverseRequest(seed=seed) for seed in range(universes)], jobs=2
    ):
        assert result.verdict is Verdict.OK, f"seed {result.seed}: {result.message}\n{result.detail}"
        trips += result.value["trips"]
    assert trips == universes * 24


@pytest.mark.parametrize("scenario", ["paused_owner", "racing_signals"])
def test_neither_a_paused_node_nor_a_race_breaks_a_run(scenario: str) -> None:
    for result in explore_pinned(
        Target(f"{FILE}:{scenario}"), [UniverseRequest(seed=seed) for seed in range(3)]
    ):
        assert result.verdict is Verdict.OK, f"seed {result.seed}: {result.message}\n{result.detail}"


def test_a_queue_never_exceeds_its_limit_and_starves_no_run() -> None:
    requests = [UniverseRequest(seed=seed) for seed in range(12)]
    for result in explore_pinned(Target(f"{QUEUES}:under_faults"), requests, jobs=2):
        assert result.verdict is Verdict.OK, f"seed {result.seed}: {result.message}\n{result.detail}"


@pytest.mark.parametrize("name", SCENARIOS)
def test_run_ownership_is_transferred_safely(name: str) -> None:
    [result] = explore_pinned(Target(f"{OWNERSHIP}:scenario", (name,)), [UniverseRequest(seed=2)])
    assert result.verdict is Verdict.OK, f"{result.message}\n{result.detail}"


@pytest.mark.nightly
def test_sixteen_nodes_share_a_burst_in_twelve_universes() -> None:
    target = Target(f"{OWNERSHIP}:scenario", ("sixteen_nodes_share_a_burst_without_racing_for_each_run",))
    for result in explore_pinned(target, [UniverseRequest(seed=SEED + each) for each in range(12)], jobs=2):
        assert result.verdict is Verdict.OK, f"seed {result.seed}: {result.message}\n{result.detail}"


@pytest.mark.parametrize(
    ("safeguard", "name"),
    [
        ("workflows: asking who owns a run", "a_replaced_owner_does_not_retry"),
        ("workflows: fence", "a_replaced_owner_starts_no_other_step"),
    ],
)
def test_an_ownership_transfer_without_its_safeguard_is_detected(safeguard: str, name: str) -> None:
    [result] = explore_pinned(Target(f"{OWNERSHIP}:scenario", (name, safeguard)), [UniverseRequest(seed=1)])
    assert result.verdict is not Verdict.OK
    assert re.search("AssertionError|TimeoutError|Parked", f"{result.message}{result.detail}"), result.message
