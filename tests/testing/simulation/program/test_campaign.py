"""Whole programs in many universes: what is right passes, and what is wrong is found and made small."""

import re
import sys
from pathlib import Path
from typing import Any

import pytest
from seeds import nightly

from coterie.errors import InvalidConfiguration
from coterie.testing.simulation import Verdict
from coterie.testing.simulation.program import Campaign, ShrunkFailure, Trial, importable

pytestmark = pytest.mark.ci

HERE = Path(__file__).parent
PROGRAMS = HERE / "programs"
EXAMPLES = HERE.parents[3] / "examples"
PATH = (str(PROGRAMS), str(EXAMPLES), *sys.path)


def campaign(app: str, universes: int, *, seed: int = 0, **options: Any) -> Campaign:
    trial = Trial(app=app, checks="lab.judges", **options)
    return Campaign(trial, path=PATH, seeds=range(seed, seed + universes), jobs=2)


def explored(app: str, universes: int, **options: Any) -> Campaign:
    tried = campaign(app, universes, **options)
    for _ in tried.run():
        pass
    return tried


def found(app: str, universes: int, *, budget: int = 20, **options: Any) -> ShrunkFailure:
    tried = explored(app, universes, **options)
    assert tried.failing is not None, f"nothing was found: {tried.progress}"
    return tried.find(tried.failing, budget=budget)


@pytest.mark.end_to_end
def test_the_shop_keeps_its_promises_in_one_universe() -> None:
    progress = explored("shop:app", 1).progress
    assert progress.verdicts == {Verdict.OK: 1}
    assert progress.operations["ok"] > 100
    assert progress.faults


@pytest.mark.nightly
def test_the_shop_keeps_its_promises() -> None:
    progress = explored("shop:app", 8).progress
    assert progress.verdicts == {Verdict.OK: 8}
    assert progress.done == progress.total == 8
    assert progress.time_s >= 8 * 60
    assert progress.operations["ok"] > 4000
    assert progress.calls["ok"] > 400
    assert progress.looks > 20
    assert len(progress.faults) > 8
    assert progress.idle() == []


@pytest.mark.nightly
def test_the_shop_keeps_its_promises_while_nodes_join_and_leave() -> None:
    progress = explored("shop:app", 3, faults=("scale",)).progress
    assert progress.verdicts == {Verdict.OK: 3}
    assert progress.faults["scale"] >= 6
    assert progress.calls["unknown"] == 0  # Whoever leaves answers first.


@pytest.mark.nightly
def test_idempotent_methods_have_one_effect_and_the_first_reply() -> None:
    progress = explored("counters:keyed", 3, duration_s=30.0).progress
    assert progress.verdicts == {Verdict.OK: 3}
    assert progress.calls["ok"] > 500
    finding = found("forgets_replies:app", 3, budget=10, duration_s=10.0)
    assert finding.result.promise == "idempotent"
    assert "had different replies to one key of Till.spend" in finding.result.message


@pytest.mark.nightly
def test_a_step_that_is_done_again_after_a_crash_is_found() -> None:
    progress = explored("counters:booked", 4, duration_s=30.0, faults=("crash",)).progress
    assert progress.verdicts == {Verdict.OK: 4}
    finding = found("forgets_steps:app", 4, budget=10, duration_s=30.0, faults=("crash",))
    assert finding.result.promise == "executions"
    assert "step 1 of Desk.book" in finding.result.message


@pytest.mark.nightly
def test_a_step_of_a_workflow_that_is_done_again_after_a_crash_is_found() -> None:
    progress = explored("counters:toured", 2, duration_s=20.0, faults=("crash",)).progress
    assert progress.verdicts == {Verdict.OK: 2}
    assert progress.workflows["done"] > 50
    finding = found("forgets_visits:app", 20, budget=1, duration_s=20.0, faults=("crash",))
    assert finding.result.promise == "executions"
    assert re.match(r"step \S+ of tour/.* was committed twice", finding.result.message)


@pytest.mark.nightly
def test_a_shop_that_charges_twice_is_found_and_shrunk() -> None:
    finding = found("charges_again:app", 30, budget=40, faults=("kill", "crash"))
    result = finding.result
    assert result.verdict is Verdict.VIOLATED
    assert result.promise in {"always nothing_is_sold_twice", "eventually the_books_balance"}
    assert "does not hold" in result.message
    assert 1 <= len(result.fired) <= 3
    assert finding.repeatable
    assert finding.runs > 1
    assert "During handling of the above exception" not in result.detail
    kinds = {event.kind for event in result.record}
    assert {"operation", "call", "fault"} <= kinds


# An old answer needs no fault. The others need one, and may need a second before it.
@pytest.mark.nightly
@pytest.mark.parametrize(
    ("weak", "faults"),
    [("stale-reads", {0}), nightly("lost-writes", {1, 2}), nightly("repeated-writes", {1, 2})],
)
def test_a_weak_engine_is_found_without_any_test_code(weak: str, faults: set[int]) -> None:
    finding = found("shop:app", 200, weak=(weak,), faults=("engine",), duration_s=30)
    assert finding.result.promise.startswith("map ")
    assert "is not linearizable: " in finding.result.message
    assert len(finding.result.fired) in faults
    assert finding.repeatable
    assert any(event.detail.get("witness") for event in finding.result.record)


@pytest.mark.nightly
def test_a_correct_program_passes() -> None:
    progress = explored("counters:right", 6, duration_s=20).progress
    assert progress.verdicts == {Verdict.OK: 6}
    assert progress.looks > 0


@pytest.mark.nightly
def test_a_final_check_counts_as_progress() -> None:
    assert explored("counters:hopeful", 2, duration_s=5).progress.looks == 2


@pytest.mark.nightly
def test_transactions_keep_pairs_equal() -> None:
    assert explored("counters:pairs", 6, duration_s=20).progress.verdicts == {Verdict.OK: 6}


@pytest.mark.nightly
def test_a_lost_update_is_found_without_any_fault() -> None:
    result = found("counters:torn", 10, duration_s=20, faults=()).result
    assert result.promise == "eventually nothing_is_lost"
    assert result.message.endswith("5 s after the last fault")
    assert result.fired == ()


@pytest.mark.nightly
def test_a_client_that_is_stuck_is_found() -> None:
    result = found("counters:stuck", 1, duration_s=5).result
    assert (result.verdict, result.promise) == (Verdict.VIOLATED, "liveness")
    assert "the client waits-1 is stuck" in result.message


@pytest.mark.nightly
def test_a_workload_without_end_passes_if_it_gets_answers() -> None:
    assert explored("counters:endless", 2, duration_s=5).failing is None


@pytest.mark.nightly
def test_a_bug_in_a_workload_is_reported_with_its_own_traceback() -> None:
    result = found("counters:faulty", 1, duration_s=5).result
    assert result.promise == "workload divides"
    assert "the client divides-1 raised ZeroDivisionError" in result.message
    assert "_ = 1 // 0" in result.detail
    assert "clients.py" not in result.detail


@pytest.mark.nightly
def test_leaving_a_campaign_ends_it() -> None:
    tried = campaign("counters:right", 100)
    steps = tried.run()
    assert next(steps).done == 1
    steps.close()
    assert tried.progress.done == 1


def test_targets_are_named_by_module_or_by_file(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.syspath_prepend(PROGRAMS)
    assert importable("counters:right") == ("counters:right", str(Path.cwd()))
    assert importable(f"{PROGRAMS / 'counters.py'}:right") == ("counters:right", str(PROGRAMS))
    with pytest.raises(InvalidConfiguration, match="'idle' of counters:idle has no workload") as caught:
        importable("counters:idle")
    assert "@sim.workload" in (caught.value.hint or "")


def test_a_program_that_cannot_be_imported_by_its_name_is_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys, "path", [*sys.path])  # Others are to find the `queue` of the standard library.
    text = (PROGRAMS / "counters.py").read_text()
    for name in ("queue.py", "my-program.py"):
        (tmp_path / name).write_text(text)
        with pytest.raises(InvalidConfiguration, match="cannot be imported by its name"):
            importable(f"{tmp_path / name}:right")


@pytest.mark.nightly
@pytest.mark.parametrize("universes", [1, nightly(6)])
def test_transactions_that_share_commits_keep_every_promise(universes: int) -> None:
    progress = explored("hot_stock:app", universes, duration_s=5.0).progress
    assert progress.verdicts == {Verdict.OK: universes}
    assert progress.idle() == []
