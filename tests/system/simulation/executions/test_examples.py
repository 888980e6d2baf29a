"""Short programs: one for each rule, and one for each fault that the generated test found."""

import asyncio

import pytest
from safeguards import without
from virtual import FaultyCluster, virtual

from coterie import App
from coterie._core.cluster.clock import ClusterClock
from coterie.services import client, idempotent, service

from .interpreter import Declined
from .kinds import persist
from .programs import Block, Do, Gather, If, Locked, Program, Try
from .sweep import Case, failures, provoke, report

pytestmark = pytest.mark.ci

GET_A, GET_B, PUT_A, PUT_B = Do("get", "a"), Do("get", "b"), Do("put", "a"), Do("put", "b")
COUNT, DEPOSIT, PUBLISH, RANDOM = Do("count", "a"), Do("deposit"), Do("publish"), Do("random")
RACE = Gather((Do("get", "a", share=True), PUT_A), (Do("get", "b", share=True), PUT_B))


def check(case: Case, *story: str) -> None:
    findings = provoke(case, *story)
    assert not (failed := failures(findings)), report(case, failed[0], tries=0)
    assert any(len(each.trial.met) == len(story) for each in findings)


RULES: dict[str, tuple[Block, list[str]]] = {
    "recorded reads": ((GET_A, If((PUT_A, PUT_B), ())), ["outage"]),
    "digests": ((RANDOM, PUT_A, PUT_B), ["outage"]),
    "order": ((RACE,), ["outage"]),
    "outages": ((Try((PUT_A,), (PUT_B,), broad=True),), ["refused"]),
    "intents": ((DEPOSIT,), ["outage"]),
    "end": ((RANDOM, If((PUT_A, PUT_B), (RANDOM, RANDOM))), ["outage"]),
    "locks": ((Locked((PUT_A, PUT_B)),), ["outage", "outage"]),
}
"""For each rule, a program and the faults under which it needs that rule."""


@pytest.mark.parametrize("rule", RULES)
def test_each_replay_rule_holds(rule: str) -> None:
    body, story = RULES[rule]
    check(Case(Program(body, ("locked",) if rule == "locks" else ()), "call"), *story)


@pytest.mark.parametrize(("rule", "verdict"), [("recorded reads", "NEEDLESS"), ("digests", "WRONG")])
def test_a_disabled_replay_rule_is_detected(rule: str, verdict: str) -> None:
    body, story = RULES[rule]
    with without(f"executions: {rule}"):
        assert verdict in {finding.verdict for finding in provoke(Case(Program(body, ()), "call"), *story)}


def test_a_message_with_a_value_from_outside_is_a_new_one() -> None:
    findings = provoke(Case(Program((RANDOM, PUBLISH, GET_A, GET_B)), "call"), "outage")
    assert {each.verdict for each in findings} == {"right", "sent more by the outside"}


@pytest.mark.nightly
@pytest.mark.parametrize("kind", ["handler", "message"])
def test_a_late_commit_does_not_land_once_the_journal_is_deleted(kind: str) -> None:
    check(Case(Program((PUBLISH,) * 6), kind), "late")


@pytest.mark.nightly
@pytest.mark.parametrize("kind", ["call", "message"])
def test_a_caller_is_not_told_that_a_lock_was_lost(kind: str) -> None:
    check(Case(Program((Locked((GET_A,)), Try((Locked((PUT_A,)),), (PUT_B,), broad=True))), kind), "stall")


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("body", "story"),
    [
        pytest.param((PUT_A, PUT_B), ["lost"], id="a lost answer"),
        pytest.param((PUT_A, PUT_B), ["outage", "outage"], id="a replay that fails early"),
        pytest.param((DEPOSIT, PUT_B), ["lost", "outage"], id="a call that is sent again"),
        pytest.param((Gather((PUT_A, PUT_A), (GET_B,)),), ["outage"], id="a branch that goes on"),
    ],
)
def test_a_critical_section_resumes_if_no_other_holder_has_had_its_lock(
    body: Block, story: list[str]
) -> None:
    check(Case(Program((Locked(body),)), "call"), *story)


@pytest.mark.nightly
def test_an_outage_while_a_replay_fills_a_cache_is_no_divergence() -> None:
    check(Case(Program((Do("setting"), PUT_A, PUT_B, PUT_A, PUT_B)), "call"), "outage", "refused")


@pytest.mark.nightly
def test_a_read_beside_a_replay_is_recorded() -> None:
    check(Case(Program((Gather((GET_A, PUT_A), (PUT_B, PUT_B)),)), "call"), "outage", "outage")


@pytest.mark.parametrize(("pause_s", "paid"), [(0.1, 1), (3.0, None)])
@virtual
async def test_a_branch_that_outlives_an_error_acts_at_most_once(pause_s: float, paid: int | None) -> None:
    app = App("bank")
    payments = app.map("payments", int)
    app.error(Declined)

    async def pay() -> None:
        await asyncio.sleep(pause_s)
        await payments.update("ada", lambda count: count + 1, default=0)

    async def decline() -> None:
        raise Declined

    @service(app)
    class Bank:
        @idempotent
        async def settle(self) -> None:
            await payments.put("begun", 1)
            await asyncio.gather(pay(), decline())

    async with FaultyCluster(app, nodes=2) as cluster, cluster.caller(store=cluster.store):
        replies = [None, ("frozen", 3.0)]  # The first write of a reply is its claim.
        cluster.fault = lambda write: (
            replies.pop(0) if replies and write.startswith("bank/reply/Bank") else None
        )
        with pytest.raises(Declined):
            await persist(client(app, Bank).settle, "key")
        await asyncio.sleep(5)
        assert not replies
        assert await payments.get("ada") == paid


@pytest.mark.nightly
def test_an_error_on_its_way_out_of_a_nested_gather_is_no_divergence() -> None:
    nested = Gather((Gather((PUT_A,), (PUT_B,)),), (COUNT,))
    check(Case(Program((nested, PUT_A)), "step"), "outage", "outage")


@pytest.mark.nightly
def test_a_stalled_attempt_that_requests_the_lock_is_not_another_holder() -> None:
    check(Case(Program((Locked((PUT_A, DEPOSIT, PUT_B)),)), "reminder", layout="two nodes"), "stall", "stall")


@pytest.mark.nightly
@pytest.mark.parametrize("effect", ["publish", "remember"])
def test_a_branch_has_no_effect_once_its_message_has_failed(
    effect: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    # A message is recorded with the cluster's time, for which its node may have to ask the others.
    monkeypatch.setattr(ClusterClock, "now", lambda clock: asyncio.sleep(0.005, clock.time()))
    check(Case(Program((Gather((Do(effect),), (Do(effect),)),)), "message", layout="two nodes"), "outage")


@pytest.mark.nightly
def test_a_critical_section_resumes_if_a_sibling_branch_has_stored_its_start() -> None:
    check(Case(Program((Gather((Locked((GET_A, GET_A)),), (PUT_B,)),)), "message"), "outage")
