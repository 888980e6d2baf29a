"""Random workflows keep the six rules of a saga.

A new way to wait, fail or continue belongs in `saga_programs.py`.
"""

from collections import Counter

import pytest
import servers
from saga_programs import Part, draw, draw_late_child
from saga_shop import RELEASING, bank, shop
from saga_trials import LEASE_S, Trial, failures, shrunk, simulated, undo_policy_of
from seeds import SEED, nightly

from coterie._core.worker.children import ChildStep
from coterie.testing import Cluster

FIRST = SEED * 1_000_000


@pytest.mark.parametrize(
    "seeds",
    [
        pytest.param(range(FIRST, FIRST + 400), marks=pytest.mark.ci, id="0"),
        *(nightly(range(FIRST + at, FIRST + at + 460), id=str(at)) for at in range(400, 5000, 460)),
    ],
)
def test_random_workflows_keep_the_rules(seeds: range) -> None:
    seen = Counter()
    broken = next(failures(seeds, seen), "")
    assert not broken, broken
    assert seen.keys() >= {"done", "failed", "cancelled", "retry", "cancel"}


@pytest.mark.ci
def test_random_workflows_keep_the_rules_in_a_queue_whose_shares_they_release() -> None:
    for first in range(FIRST + 5000, FIRST + 5200, 20):
        programs = [draw(first + number) for number in range(20)]
        assert set(simulated(programs, queue=RELEASING, undo_policy=undo_policy_of(first))) == {""}, first


@pytest.mark.nightly
def test_random_workflows_keep_the_rules_if_a_retry_reaches_a_child_late() -> None:
    for first in range(FIRST + 5200, FIRST + 5600, 20):
        programs = [draw_late_child(first + number) for number in range(20)]
        assert set(simulated(programs, undo_policy=undo_policy_of(first))) == {""}, first


@pytest.mark.servers("postgres")
@pytest.mark.parametrize(
    "numbers", [range(20), pytest.param(range(20, 60), marks=pytest.mark.nightly)], ids=len
)
async def test_random_workflows_keep_the_rules_on_postgres(numbers: range) -> None:
    programs = [draw(FIRST - 1 - number) for number in numbers]
    trial = Trial(Cluster(shop, bank, nodes=1, lease_s=LEASE_S, engine=servers.postgres_url()), tick_s=0.05)
    verdicts = await trial.run(programs)
    assert [
        f"{verdict}\n{program}" for program, verdict in zip(programs, verdicts, strict=True) if verdict
    ] == []


@pytest.mark.ci
def test_a_broken_rule_is_found_and_shrunk(monkeypatch: pytest.MonkeyPatch) -> None:
    async def no_key(*_: object) -> str:
        return ""

    monkeypatch.setattr(ChildStep, "_key_of_task", no_key)
    charge, cancel = Part("task", "1", undo="function"), Part("function", "3", fault="cancel")
    program = Part("sequence", parts=(Part("gather", parts=(charge, Part("remote", "2"))), cancel))
    assert simulated([program])[0].startswith("rule 1 or 2: the step 1 was not undone")
    assert shrunk(program).parts == (charge, cancel)


def test_an_undo_with_a_chosen_id_runs_again_after_a_retry() -> None:
    child = Part("child", "3", (Part("function", "1", ticks=3),), undo="task", has_id=True)
    both = Part("gather", parts=(child, Part("task", "4", fault="declined")))
    group = Part("group", parts=(both, Part("bug", ticks=1)))
    assert simulated([Part("sequence", parts=(group,))]) == [""]


def test_a_cancellation_after_a_retry_undoes_the_steps_behind_a_timer() -> None:
    failing = Part(
        "sequence", parts=(Part("remote", "1", fault="outage"), Part("function", "2", fault="cancel"))
    )
    late = Part("sequence", parts=(Part("sleep", ticks=1), Part("remote", "3", undo="function")))
    update = Part("update", parts=(Part("gather", parts=(failing, late)),))
    assert simulated([Part("sequence", parts=(update,))]) == [""]


def test_a_cleanup_that_had_only_begun_before_the_fix_has_a_way_out() -> None:
    guarded = Part("sequence", parts=(Part("bug"), Part("function", "1")))
    cleanup = Part("function", "2", fault="deploy")
    assert simulated([Part("sequence", parts=(Part("finally", parts=(guarded, cleanup)),))]) == [""]


def test_a_child_starts_over_if_its_bug_has_undone_a_step_before_it_was_cancelled() -> None:
    booking = Part("finally", parts=(Part("transaction", "3", undo="transaction"), Part("function", "4")))
    race = Part("first", parts=(Part("group", parts=(Part("bug"), booking)), Part("remote", "5")))
    assert simulated([Part("sequence", parts=(Part("child", "6", (race,), pivot=True),))]) == [""]


@pytest.mark.parametrize("ticks", [1, 3])
def test_a_fix_may_set_a_timer_before_that_of_another_branch(ticks: int) -> None:
    guarded = Part("sequence", parts=(Part("bug"), Part("sleep", ticks=ticks)))
    slow = Part("finally", parts=(guarded, Part("function", "2", ticks=9)))
    other = Part("sequence", parts=(Part("sleep", ticks=1), Part("function", "3", undo="function")))
    assert simulated([Part("sequence", parts=(Part("group", parts=(slow, other)),))]) == [""]


def test_a_retry_leaves_a_child_alone_if_another_branch_wins_before_its_step() -> None:
    child = Part("child", "3", (Part("remote", "2", undo="remote", ticks=3),))
    booking = Part("sequence", parts=(Part("transaction", "1", undo="transaction"), child))
    race = Part("first", parts=(booking, Part("function", "4", ticks=3)))
    assert simulated([Part("sequence", parts=(Part("group", parts=(race, Part("bug", ticks=2))),))]) == [""]


def test_a_retry_that_continues_a_pivot_refuses_a_cancellation() -> None:
    renamed = Part("task", "1", variant="former_names", fault="cancel")
    program = Part("sequence", parts=(Part("child", "2", (renamed,), pivot=True),))
    assert set(simulated([program] * 20)) == {""}


@pytest.mark.parametrize(
    "first",
    [100_024_800, 110_045_480],
    ids=[
        "a chosen id is free after the retry of a distant ancestor",
        "a step whose branch now loses is undone",
    ],
)
def test_a_batch_whose_timing_is_rare_keeps_the_rules(first: int) -> None:
    assert set(simulated([draw(seed) for seed in range(first, first + 20)])) == {""}
