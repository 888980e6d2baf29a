"""Eventual maps on every node: partitions, outages of the engine, durable writes, callers and watches."""

import asyncio
import os
from functools import partial
from typing import Any

import pytest
from replica_site import Site, add, app, carts, like, likes, simulated, spread, stock, until

from coterie import App, Principal, Transaction, acting_as
from coterie.access import Role, restrict
from coterie.errors import (
    InvalidArgument,
    InvalidConfiguration,
    Outcome,
    Overloaded,
    PermissionDenied,
    Unavailable,
)
from coterie.events import Topic
from coterie.replicated import AddWinsSet, CausalMap, EventualMap, PNCounter, Register
from coterie.replicated.merged.access import local
from coterie.replicated.merged.persistence import compactor, journal
from coterie.replicated.merged.state import replica

pytestmark = pytest.mark.ci


@simulated
async def test_a_node_alone_stays_ready_restarts_and_merges_later(site: Site) -> None:
    await site.start("abc")
    await site.on("a", add("ann", "apple", durable=True))
    site.world.partition("a")
    await site.on("b", carts.put("ann", {"fig"}, durable=True))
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


@pytest.mark.parametrize("restarted", ["a", "b", "ab", "ba"])
@simulated
async def test_nodes_find_each_other_at_new_addresses_without_the_engine(site: Site, restarted: str) -> None:
    """The engine goes just as `b` is ready, and has not told `a` of it."""
    await site.start("a", lease_s=30)
    site.world.partition("a", ["engine"])
    await site.start("b", settle_s=0)
    site.world.partition(["engine"])
    for host in restarted:
        site.world.crash(host)
        await site.start(host, listen=f"{host}:7500", settle_s=5)
    await site.on("a", add("ann", "apple"))
    await site.on("b", add("ann", "pear"))
    await site.agree("ab", {"ann": {"apple", "pear"}})


@pytest.mark.nightly
@simulated
async def test_idle_nodes_write_nothing_to_their_disks_without_the_engine(site: Site) -> None:
    await site.start("abcd")
    site.world.partition(["engine"])
    await asyncio.sleep(10)
    before = site.files("a")
    await asyncio.sleep(30)
    assert site.files("a") == before


@pytest.mark.nightly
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


@pytest.mark.nightly
@simulated
async def test_a_start_without_the_engine_defers_what_needs_it(site: Site) -> None:
    program, handled = App("shop"), list[str]()
    EventualMap(program, "seen", PNCounter)
    orders = program.map("orders", int)
    events = Topic(program, "events", str, partitions=1)

    @events.subscribe(group="note")
    async def note(event: str) -> None:
        handled.append(event)

    await site.start("a", program)
    await asyncio.sleep(1)
    site.world.partition("a")
    await site.start("a", program)
    site.world.heal()
    await asyncio.sleep(10)
    await site.on("a", orders.put("ann", 1))
    await site.on("a", events.publish("back"))
    await until(lambda: handled == ["back"])


@simulated
async def test_a_node_that_returns_after_the_log_was_trimmed_revives_nothing(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(compactor, "COMPACT_EVERY_S", 1)
    monkeypatch.setattr(compactor, "MIN_LOG_BYTES", 0)
    await site.start("ab")
    await site.on("b", add("old", "x", durable=True))
    site.world.partition("b")
    await site.on("a", carts.delete("old", durable=True))
    await site.on("a", add("large", "x" * 400_000))
    await site.on("b", add("new", "x"))
    await site.on("b", carts.put("new", {"y"}))
    await asyncio.sleep(15)
    read = site.storage("b").logs["carts"].logged.head.position.offset
    assert (await site.engine.memory.log.bounds("shop._copies.carts", 0)).first > read
    site.world.heal()
    await site.agree("ab", {"new": {"y"}, "large": {"x" * 400_000}})


@simulated
async def test_a_node_delivers_changes_received_from_a_node_that_is_gone(site: Site) -> None:
    await site.start("ab")
    site.world.partition(["engine"])
    await site.on("a", add("ann", "apple", "pear"))
    await site.agree("b", {"ann": {"apple", "pear"}})
    await site.on("b", carts.update("ann", lambda cart: cart.remove("pear")))
    site.restore("a", {})
    site.world.heal()
    await site.start("a")
    await site.agree("ab", {"ann": {"apple"}})


def bytes_sent(site: Site) -> list[int]:
    return [site.block(host).messenger.counters.bytes_sent for host in site.nodes]


@pytest.mark.nightly
@simulated
async def test_healthy_nodes_exchange_no_map_data(site: Site) -> None:
    hosts = "abcdefghij"
    await site.start(hosts, spread)
    greetings = bytes_sent(site)
    assert sum(greetings) < 100 * len(hosts)
    for _ in range(5):
        await asyncio.gather(*(site.on(host, like("hot", host)) for host in hosts))
        await asyncio.sleep(1)
    await site.agree(hosts, {"hot": 50} | dict.fromkeys(hosts, 5), likes)
    assert bytes_sent(site) == greetings


@pytest.mark.nightly
def test_a_change_reaches_a_hundred_nodes_through_the_engine_in_100_virtual_ms() -> None:
    simulated(_spread_among_a_hundred)()


async def _spread_among_a_hundred(site: Site) -> None:
    hosts = [f"n{number}" for number in range(100)]
    await site.start(hosts, spread, gossip_s=2, lease_s=10)
    greetings = bytes_sent(site)
    assert sum(greetings) < 100 * len(hosts)
    for count, writer in enumerate(hosts[:10], 1):
        await site.on(writer, like("other"))  # So the next change has to wait for more to gather.
        written = site.on(writer, like("hot"))
        await asyncio.sleep(0.1)
        assert written.done()
        found = await asyncio.gather(*(site.on(host, likes.get("hot")) for host in hosts))
        assert [each.value for each in found] == [count] * 100
    assert bytes_sent(site) == greetings


@simulated
async def test_plain_updates_share_records_and_durable_ones_do_not_wait_for_that(site: Site) -> None:
    await site.start("a")
    head, time = site.storage("a").logs["carts"].logged.head, asyncio.get_running_loop().time
    began, records = time(), head.count
    for number in range(200):
        await site.on("a", add("ann", str(number)))
    assert head.count - records <= 1 + (time() - began) / 0.025
    began = time()
    for number in range(20):
        await site.on("a", add("bob", str(number), durable=True))
    assert time() - began < 20 * 0.025


@pytest.mark.parametrize("through", "bx")
@simulated
async def test_durable_writes_through_a_node_that_lags_stick(site: Site, through: str) -> None:
    await site.start("ab")
    await site.connect("x")
    site.world.partition("a", ["b", "x"])
    site.world.link("b", "engine", latency_s=(0.3, 0.3))
    await site.on("x", carts.get("ann"))  # It finds that it has to use b.
    for write, expected in (
        (partial(carts.delete, "ann"), set()),
        (partial(carts.put, "ann", {"fig"}), {"fig"}),
    ):
        await site.on("a", add("ann", "apple", durable=True))
        assert not await site.on("b", carts.get("ann"))
        await site.on(through, write(durable=True))
        assert await site.on("a", carts.get("ann", fresh=True)) == expected
    await site.agree("ab", {"ann": {"fig"}})


@simulated
async def test_durable_and_fresh_fail_with_the_true_outcome_without_the_engine(site: Site) -> None:
    await site.start("ab")
    with pytest.raises(Unavailable, match="requires the engine") as late:
        await site.on(
            "a", carts.update("ann", lambda cart: (cart.add("late"), site.world.partition("a")), durable=True)
        )
    assert late.value.outcome is Outcome.UNKNOWN
    for attempt in (
        carts.get("ann", fresh=True),
        anext(carts.scan(fresh=True)),
        add("ann", "no", durable=True),
    ):
        with pytest.raises(Unavailable) as early:
            await site.on("a", attempt)
        assert early.value.outcome is Outcome.NOT_APPLIED
    site.world.heal()
    await site.agree("ab", {"ann": {"late"}})


@simulated
async def test_callers_and_nodes_count_on_one_key_at_once(site: Site) -> None:
    await site.start("abc", spread)
    await site.connect("x", spread)
    for _ in range(2):
        await asyncio.gather(*(site.on(host, like(*["hot"] * 10, durable=True)) for host in "abcx"))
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
    await site.on("b", like("k/old", "other", durable=True))
    changes: list[tuple[str, Any]] = []

    async def watch() -> None:
        async for change in likes.watch("k/"):
            changes.append((change.key, change.value))  # noqa: PERF401 - it never ends

    watching = site.on(watcher, watch())
    await until(lambda: changes == [("k/old", 1)])
    await site.on("b", like("k/old", "other", durable=True))
    await until(lambda: changes[1:] == [("k/old", 2)], 1)
    keys = [f"k/{number:02}" for number in range(30)]
    await site.on("b", like(*keys, durable=True))
    site.world.kill("c")
    await site.on("b", likes.delete("k/old"))
    await asyncio.sleep(8)
    assert sorted(changes[2:]) == [*((key, 1) for key in keys), ("k/old", None)]
    assert not watching.done()


@pytest.mark.nightly
@simulated
async def test_two_versions_share_the_maps_that_both_declare(site: Site) -> None:
    newer = App("shop")
    new_carts = EventualMap(newer, "carts", AddWinsSet[str])
    visits = EventualMap(newer, "visits", PNCounter)
    await site.start("c", App("shop"))
    await site.start("a")
    await site.start("b", newer)
    await site.on("b", new_carts.put("ann", {"apple"}, durable=True))
    site.world.partition("b")
    await site.on("b", visits.put("home", 3))
    await site.start("b")  # A rollback keeps the new map on the disk.
    site.world.heal()
    await site.on("b", site.storage("b").save(always=True))
    await site.start("abc", newer)
    await site.agree("abc", {"home": 3}, visits)
    assert await site.contents("c", new_carts) == {"ann": {"apple"}}
    other = App("shop")
    CausalMap(other, "carts", AddWinsSet[str])
    for host in "ad":
        with pytest.raises(
            InvalidConfiguration, match="is declared as causal, but its stored data is eventual"
        ):
            await site.start(host, other)


@simulated
async def test_access_rules_apply_to_replicated_maps(site: Site) -> None:
    program = App("shop")
    notes = restrict(program, EventualMap(program, "notes", Register[str]), read=Role("staff"))

    async def use() -> None:
        await notes.put("a", "x")
        assert [item.key async for item in notes.scan()] == ["a"]
        with acting_as(Principal("user", "eve")):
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
        (untyped.delete("ann", durable=2), "durable= must be"),
        (untyped.get("ann", fresh="yes"), "fresh= must be"),
        (through(), "cannot be part of a transaction"),
    ):
        with pytest.raises(InvalidArgument, match=message):
            await site.on("a", attempt)
    assert await site.contents("a") == {}
    with pytest.raises(InvalidConfiguration, match="twice"):
        app.map("carts", int)


@simulated
async def test_queues_watches_and_tails_are_bounded(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    await site.start("a")
    await site.connect("x")
    await site.connect("y")
    late = site.on("x", carts.update("ann", lambda cart: (cart.add("late"), site.world.partition("x"))))
    await asyncio.sleep(0.5)
    await site.on("y", add("ann", "apple"))
    with pytest.raises(Unavailable) as unsure:
        await late
    assert unsure.value.outcome is Outcome.UNKNOWN
    site.world.kill("x")
    await site.agree("a", {"ann": {"apple"}})

    with monkeypatch.context() as patch:
        patch.setattr(replica, "MAX_UNDELIVERED_BYTES", 100)
        cuts = site.world.partition("a", ["engine"])
        await site.on("a", add("large", "x" * 100))
        with pytest.raises(Overloaded, match="waiting for the engine"):
            await site.on("a", add("large", "more"))
        site.world.heal(cuts)
        await asyncio.sleep(8)
        await site.on("a", add("large", "more"))

    async def flood() -> None:
        await asyncio.gather(*(add("bob", str(number)) for number in range(10)))

    monkeypatch.setattr(journal, "MAX_PENDING_BYTES", 100)
    monkeypatch.setattr(local, "MAX_FEEDS", 0)
    with pytest.raises(Overloaded, match="waiting for the disk"):
        await site.on("a", flood())
    with pytest.raises(Overloaded, match=r"limit of .* watches"):
        await site.on("y", anext(carts.watch()))
