"""The search aims: at commits, publishes and calls, at rare sites, and at clients that collide."""

import sys
from pathlib import Path
from typing import Any

import pytest

from coterie.testing.simulation import UniverseRequest, Verdict, explore_pinned
from coterie.testing.simulation.program import Campaign, Trial

pytestmark = pytest.mark.nightly

PATH = (str(Path(__file__).parent / "programs"), *sys.path)


def campaign(app: str, universes: int, **options: Any) -> Campaign:
    return Campaign(
        Trial(app=f"aimed_at:{app}", checks="lab.judges", **options), path=PATH, seeds=range(universes)
    )


def explored(app: str, universes: int, **options: Any) -> Campaign:
    tried = campaign(app, universes, **options)
    for _ in tried.run():
        pass
    return tried


def test_a_commit_arrives_after_its_caller_has_given_up_and_no_other_fault_is_left() -> None:
    tried = explored("late", 20, faults=("aimed",), duration_s=10, nodes=1)
    assert tried.failing is not None
    finding = tried.find(tried.failing, budget=15)
    assert finding.repeatable
    assert [fired.what for fired in finding.result.fired] == [
        "holds-a-room-1 gives up a request that arrives late at a commit that writes holds in holds_a_room"
    ]


@pytest.mark.parametrize(
    ("app", "site"),
    [
        ("published", "a publish to published.mails"),
        ("called", "a call of Office.issue in asks_again"),
        ("rare", "a commit that writes boxes in move"),
    ],
)
def test_a_fault_is_aimed_at_the_vulnerable_operation(app: str, site: str) -> None:
    failing = explored(app, 20, faults=("aimed",), duration_s=10, nodes=1).failing
    assert failing is not None
    assert failing.verdict is Verdict.VIOLATED
    assert failing.promise.startswith(("always", "eventually"))
    assert any(site in fired.what for fired in failing.fired)


def test_infrequent_clients_collide_without_any_fault() -> None:
    failing = explored("race", 6, faults=(), duration_s=20, nodes=1).failing
    assert failing is not None
    assert (failing.promise, failing.fired) == ("workload enters", ())


def test_universes_differ_and_leave_quiet_moments() -> None:
    target = campaign("sound", 0, is_length_drawn=True).target
    results = list(explore_pinned(target, [UniverseRequest(seed=seed) for seed in range(12)]))
    assert {result.verdict for result in results} == {Verdict.OK}
    assert len({round(result.time_s / 10) for result in results}) > 2
    aims = [{fired.kind == "aimed" for fired in result.fired} for result in results]
    assert all(sort in aims for sort in ({True}, {False}, {True, False}))
    assert any("is killed before" in fired.what for result in results for fired in result.fired)
    for result in results:
        assert sorted(result.fired, key=lambda fired: fired.at_s) == list(result.fired)
        # Also after a node was killed in the middle of a call, which therefore never ends.
        assert result.value["looks"] >= result.time_s / 20


def test_a_node_that_a_fault_keeps_from_starting_starts_later() -> None:
    tried = explored("sound", 2, faults=("kill", "dns", "disk"), duration_s=10, intensity=20)
    assert tried.progress.verdicts == {Verdict.OK: 2}
