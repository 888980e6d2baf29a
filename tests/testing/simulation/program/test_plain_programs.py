"""Synchronous programs under `coterie sim`, with threads and worker processes."""

import pytest
from seeds import nightly

from coterie.testing.simulation import Edits, Verdict

from .test_campaign import campaign, explored, found

pytestmark = pytest.mark.nightly


def test_a_synchronous_program_keeps_its_promises_while_its_workers_die() -> None:
    tried = campaign("plain_tasks:app", 1, faults=("aimed",), duration_s=8.0)
    finding = tried.replay(0, Edits())
    assert finding.repeatable
    assert finding.result.verdict is Verdict.OK
    assert any("loses a worker process" in fired.what for fired in finding.result.fired)


@pytest.mark.parametrize("seeds", [2, nightly(12)])
def test_each_input_of_a_map_has_exactly_one_outcome(seeds: int) -> None:
    tried = explored("mapped:app", seeds, duration_s=6.0)
    assert tried.failing is None
    assert tried.progress.done == seeds


def test_a_worker_cannot_use_handles(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PLAIN_BUG", "handle")
    result = found("plain_tasks:app", 1, budget=0, faults=(), duration_s=2.0).result
    assert "each_photo_counts_once" in result.message


def test_a_node_that_refuses_to_start_says_why(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PLAIN_BUG", "start")
    result = found("plain_tasks:app", 1, budget=0, faults=(), duration_s=2.0).result
    assert "the album is missing" in result.message
