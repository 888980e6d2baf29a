"""`coterie sim` judges eventual and causal maps without test code."""

import sys
from dataclasses import replace
from pathlib import Path

import pytest
from seeds import nightly

from coterie.replicated.crdt import EMPTY, CrdtEntries
from coterie.testing.simulation import UniverseRequest, Verdict, explore_pinned
from coterie.testing.simulation.program import Campaign, Trial
from coterie.testing.simulation.program.checks.merged_oracle import CausalPast, DeltaWrite, KeyHistory
from coterie.testing.simulation.program.recording.entries import RecordedOperation

pytestmark = pytest.mark.ci

HERE = Path(__file__).parent
PATH = (str(HERE), *sys.path)
WANDERERS = Trial(app="wanderers:app", checks="lab.judges", duration_s=1.5, intensity=40)
"""The settings for simulating the causal maps of `wanderers.py`."""
COURIERS = Trial(
    app="couriers:app",
    checks="lab.judges",
    duration_s=6,
    intensity=12,
    faults=("partition", "kill", "latency"),
)


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("trial", "universes", "special"),
    [
        (WANDERERS, 8, "fresh reads"),
        (COURIERS, 3, "operations after tokens"),
        nightly(WANDERERS, 30, "fresh reads"),
        nightly(COURIERS, 10, "operations after tokens"),
    ],
)
def test_merged_maps_keep_their_promises(trial: Trial, universes: int, special: str) -> None:
    campaign = Campaign(trial, path=PATH, seeds=range(universes))
    for _ in campaign.run():
        assert campaign.failing is None, campaign.failing.message
    assert campaign.progress.verdicts == {Verdict.OK: universes}
    for check in ("acknowledged writes", "keys that converged", "operations after tokens", special):
        assert campaign.progress.merged[check] > universes


@pytest.mark.nightly
def test_nodes_come_back_with_empty_and_cloned_replicas() -> None:
    target = Campaign(replace(WANDERERS, faults=("kill", "crash")), path=PATH, seeds=range(6)).target
    results = list(explore_pinned(target, [UniverseRequest(seed=seed) for seed in range(6)], jobs=1))
    assert {each.verdict for each in results} == {Verdict.OK}
    faults = str([each.fired for each in results])
    assert "an empty replica" in faults
    assert "a clone of the replica" in faults


def test_the_oracle_forgets_a_write_whose_dot_is_used_again() -> None:
    history, (refused, stored) = KeyHistory(), (CrdtEntries.of([(path, 7, 1, b"")]) for path in (b"a", b"b"))
    history.add((7, 1), EMPTY, refused, 0)
    history.add((7, 1), EMPTY, stored, 1)
    assert (
        history.check(RecordedOperation("a", "get", "k", None, 0, 0), stored, history.writes.values()) is None
    )


def _after(past: CausalPast, bit: int = 2) -> CausalPast:
    """Return the past of a new session that has read a write made with `past`."""
    return CausalPast().after_reading(DeltaWrite(bit, set(), set(), past=past))


@pytest.mark.parametrize(
    ("past", "guarantee"),
    [
        (CausalPast(written=1), "read-your-writes"),
        (CausalPast(read=1), "monotonic-reads"),
        (_after(CausalPast(written=1)), "monotonic-writes"),
        (_after(CausalPast(read=1)), "writes-follow-reads"),
        (_after(_after(CausalPast(read=1)), 4), "causal-order"),
    ],
)
def test_the_oracle_names_the_guarantee(past: CausalPast, guarantee: str) -> None:
    history, written, read = (
        KeyHistory(),
        CrdtEntries.of([(b"path", 7, 1, b"")]),
        RecordedOperation("a", "get", "k", None, 0, 0),
    )
    history.add((7, 1), EMPTY, written, 0)
    assert history.check_session(read, written, past) is None
    broken = history.check_session(read, EMPTY, past)
    assert broken is not None
    assert broken.promise == f"merged maps: {guarantee}"
