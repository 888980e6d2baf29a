"""Eventual maps on every node: partitions, outages of the engine, quorums, callers and watches."""

from __future__ import annotations

import asyncio
import os
from dataclasses import dataclass
from typing import Any

import pytest
from replica_site import Site, add, app, carts, like, likes, simulated, spread, stock, until
from safeguards import fails_without

from coterie import (
    AddWinsSet,
    App,
    Conflict,
    Counter,
    InvalidArgument,
    NotFound,
    Outcome,
    Overloaded,
    PermissionDenied,
    Principal,
    Quota,
    RateLimited,
    Register,
    Role,
    Transaction,
    Unavailable,
    acting_as,
    as_tenant,
)
from coterie.errors import InvalidConfiguration, TooLarge
from coterie.state.merged import journal, local, storage


@simulated
async def test_a_node_alone_stays_ready_restarts_and_merges_later(site: Site) -> None:
    await site.start("abc")
    await site.on("a", add("ann", "apple", write=3))
    site.world.partition("a")
    await site.on("b", carts.put("ann", {"fig"}))
    await asyncio.sleep(10)
    assert not site.nodes["a"].ready()
    await site.on("a", add("ann", "pear"))
    site.world.crash("a")
    await site.start("a")
    await until(lambda: not site.nodes["a"].ready(), 5)
    assert await site.contents("a") == {"ann": {"apple", "pear"}}
    with pytest.raises(Unavailable, match="has not reached its engine"):
        await site.on("a", stock.put("apple", 1))
    site.world.heal()
    await site.agree("abc", {"ann": {"fig", "pear"}})
    await until(lambda: site.nodes["a"].runtime.status()["membership"] == {"members": 3})
    await site.on("a", stock.put("apple", 1))


@simulated
async def test_nodes_converge_without_the_engine_and_through_a_third_node(site: Site) -> None:
    await site.start("abc")
    site.world.partition(["engine"])
    site.world.partition("a", "c")
    await site.start("abc")
    await site.on("a", add("ann", "apple"))
    await site.agree("abc", {"ann": {"apple"}})


@simulated
async def test_a_node_works_alone_for_hours(site: Site, caplog: pytest.LogCaptureFixture) -> None:
    """`COTERIE_HOURS=48` makes it days."""
    hours = [str(hour) for hour in range(int(os.environ.get("COTERIE_HOURS", "1")))]
    caplog.set_level("ERROR", "coterie")
    await site.start("ab", gossip_s=10, lease_s=30)
    site.world.partition("a")
    for hour in hours:
        await asyncio.sleep(3600)
        for host in "ab":
            await site.on(host, add(host, hour))
    site.world.heal()
    await site.agree("ab", {"a": set(hours), "b": set(hours)})
    assert not caplog.records


@dataclass
class Limits:
    items: int = 1


@simulated
async def test_a_start_without_the_engine_keeps_the_configuration_and_defers_the_rest(site: Site) -> None:
    program, handled = App("shop"), list[str]()
    program.map("seen", Counter, consistency="eventual")
    orders = program.map("orders", int)
    limits, events = program.config(Limits), program.topic("events", str, partitions=1)

    @events.subscribe(group="note")
    async def note(event: str) -> None:
        handled.append(event)

    async def current() -> Limits:
        return limits.current

    await site.start("a", program)
    await site.on("a", limits.set(Limits(7)))
    await asyncio.sleep(1)
    site.world.partition("a")
    await site.start("a", program)
    assert await site.on("a", current()) == Limits(7)
    site.world.heal()
    await asyncio.sleep(10)
    await site.on("a", orders.put("ann", 1))
    await site.on("a", events.publish("back"))
    await until(lambda: handled == ["back"])


@simulated
async def test_a_node_that_returns_after_the_history_is_gone_revives_nothing(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(storage, "MAX_HISTORY_BYTES", 0)
    await site.start("ab")
    await site.on("a", add("old", "x", write=2))
    site.world.partition("a", "b")
    await site.on("a", carts.delete("old"))
    await site.on("a", add("large", "x" * 600_000))
    await site.on("b", add("new", "x"))
    await site.on("b", carts.put("new", {"y"}))
    await asyncio.sleep(5)
    assert not site.storage("a").log("carts").history.size
    site.world.heal()
    await site.agree("ab", {"new": {"y"}, "large": {"x" * 600_000}})
    assert [site.block(host).counters.state_joins for host in "ab"] == [1, 1]


@simulated
async def test_forget_frees_the_history_and_the_node_may_still_return(site: Site) -> None:
    await site.start("abc")
    with pytest.raises(Conflict, match="is running"):
        await site.on("a", site.block("a").forget("c"))
    with pytest.raises(NotFound, match="a, b, c"):
        await site.on("a", site.block("a").forget("d"))
    site.world.partition("c")
    await site.on("b", add("ann", "apple"))
    await site.on("c", add("ann", "pear"))
    await asyncio.sleep(5)
    assert len(site.storage("b").log("carts").history) == 1
    await site.on("a", site.block("a").forget("c"))
    await until(lambda: not site.storage("b").log("carts").history, 5)
    site.world.heal()
    await site.agree("abc", {"ann": {"apple", "pear"}})


@simulated
async def test_quorums_overlap_repair_and_fail_with_the_true_outcome(site: Site) -> None:
    await site.start("abc", gossip_s=600)  # No round of anti-entropy helps.
    site.world.partition("a", "c")
    await site.on("a", add("ann", "apple", write=2))
    assert not await site.on("c", carts.get("ann"))
    assert await site.on("c", carts.get("ann", read=2)) == {"apple"}
    assert await site.on("c", carts.get("ann")) == {"apple"}
    with pytest.raises(Unavailable, match="2 of the 3") as read:
        await site.on("c", carts.get("ann", read=3))
    with pytest.raises(Unavailable, match="2 of the 3") as write:
        await site.on("a", add("ann", "pear", write=3))
    assert (read.value.outcome, write.value.outcome) == (Outcome.NOT_APPLIED, Outcome.UNKNOWN)
    site.world.heal()
    await site.agree("abc", {"ann": {"apple", "pear"}})


@simulated
async def test_callers_and_nodes_count_on_one_key_at_once(site: Site) -> None:
    await site.start("abc", spread)
    await site.connect("x", spread)
    for _ in range(2):
        await asyncio.gather(*(site.on(host, like(*["hot"] * 10, write=2)) for host in "abcx"))
    with pytest.raises(ZeroDivisionError):
        await site.on("x", likes.update("hot", lambda count: (count.add(), 1 / 0)))
    assert await site.on("x", likes.get("hot")) == 80


@pytest.mark.parametrize("watcher", "ax")
@simulated
async def test_a_watch_reaches_the_newest_state_despite_overflows_and_failures(
    site: Site, watcher: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(local, "MAX_FEED_KEYS", 2)
    await site.start("abc", spread)
    await site.connect("x", spread)
    await site.on("b", like("k/old", "other", write=2))
    changes: list[tuple[str, Any]] = []

    async def watch() -> None:
        async for change in likes.watch("k/"):
            changes.append((change.key, change.value))  # noqa: PERF401 - it never ends

    watching = site.on(watcher, watch())
    await until(lambda: changes == [("k/old", 1)])
    await site.on("b", like("k/old", "other", write=2))
    await until(lambda: changes[1:] == [("k/old", 2)], 1)
    keys = [f"k/{number:02}" for number in range(30)]
    await site.on("b", like(*keys, write=2))
    site.world.kill("c")
    await site.on("b", likes.delete("k/old"))
    await asyncio.sleep(8)
    assert sorted(changes[2:]) == [*((key, 1) for key in keys), ("k/old", None)]
    assert not watching.done()


@simulated
async def test_two_versions_share_the_maps_that_both_declare(site: Site) -> None:
    newer = App("shop")
    new_carts = newer.map("carts", AddWinsSet[str], consistency="eventual")
    visits = newer.map("visits", Counter, consistency="eventual")
    await site.start("c", App("shop"))
    await site.start("a")
    await site.start("b", newer)
    await site.on("b", new_carts.put("ann", {"apple"}, write=2))
    await site.on("b", visits.put("home", 3))
    await site.start("b")  # A rollback keeps the new map on the disk.
    await site.on("b", site.storage("b").checkpoint())
    await site.start("abc", newer)
    await site.agree("abc", {"home": 3}, visits)
    assert await site.contents("c", new_carts) == {"ann": {"apple"}}
    other = App("shop")
    other.map("carts", AddWinsSet[str], consistency="eventual", replicas=2)
    for host in "ad":
        with pytest.raises(InvalidConfiguration, match="has it as eventual on every node"):
            await site.start(host, other)


@simulated
async def test_rules_tenants_and_quotas_apply(site: Site) -> None:
    program = App("shop")
    notes = program.map("notes", Register[str], consistency="eventual", per_tenant=True, read=Role("staff"))
    program.tenants(Quota(stored_bytes=1000))

    async def use() -> None:
        with as_tenant("one"):
            await notes.put("a", "x" * 600)
            await asyncio.sleep(2)
            with pytest.raises((TooLarge, RateLimited), match="stored_bytes"):
                await notes.put("b", "x" * 600)
            assert [item.key async for item in notes.scan()] == ["a"]
        with as_tenant("two"):
            assert not await notes.get("a")
        with acting_as(Principal("user", "eve", "one")):
            for attempt in (
                notes.get("a"),
                notes.update("a", print),
                anext(notes.scan()),
                anext(notes.watch()),
            ):
                with pytest.raises(PermissionDenied):
                    await attempt

    await site.start("a", program)
    await site.on("a", use())


@simulated
async def test_bad_arguments_change_nothing(site: Site) -> None:
    untyped: Any = carts

    @app.transactional
    async def through(txn: Transaction) -> None:
        await txn.get(untyped, "ann")

    await site.start("a")
    for attempt, message in (
        (add(""), "not be empty"),
        (untyped.get(7), "must be text"),
        (add("\ud800", "x"), "must be text"),
        (add("k" * 1001, "x"), "the limit is 1000"),
        (add("ann", "x" * 5_000_000), "split it"),
        (add("ann", "x", write=0), "write= must be"),
        (through(), "cannot be part of a transaction"),
    ):
        with pytest.raises(InvalidArgument, match=message):
            await site.on("a", attempt)
    assert await site.contents("a") == {}
    with pytest.raises(InvalidConfiguration, match="twice"):
        app.map("carts", int)


@simulated
async def test_queues_watches_and_loans_are_bounded(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    await site.start("a")
    await site.connect("x")
    await site.connect("y")
    late = site.on("x", carts.update("ann", lambda cart: (cart.add("late"), site.world.partition("x"))))
    await asyncio.sleep(0.5)
    await site.on("y", add("ann", "apple"))  # It waits until the loan to x has ended.
    with pytest.raises(Unavailable):
        await late
    site.world.heal()
    await site.agree("a", {"ann": {"apple"}})

    async def flood() -> None:
        await asyncio.gather(*(add("bob", str(number)) for number in range(10)))

    monkeypatch.setattr(journal, "MAX_PENDING_BYTES", 100)
    monkeypatch.setattr(local, "MAX_FEEDS", 0)
    with pytest.raises(Overloaded, match="waiting for the disk"):
        await site.on("a", flood())
    with pytest.raises(Overloaded, match="watches already"):
        await site.on("y", anext(carts.watch()))


QUORUMS = test_quorums_overlap_repair_and_fail_with_the_true_outcome
MUTANTS = {
    "write quorums": QUORUMS,
    "read repair": QUORUMS,
    "anti-entropy": test_nodes_converge_without_the_engine_and_through_a_third_node,
    "a key is lent to one caller": test_callers_and_nodes_count_on_one_key_at_once,
    "a peer behind the history gets the state": test_forget_frees_the_history_and_the_node_may_still_return,
}


@pytest.mark.parametrize("safeguard", MUTANTS)
def test_a_broken_replica_is_caught(safeguard: str) -> None:
    with fails_without(safeguard):
        MUTANTS[safeguard]()
