"""The engine is the record of copied maps: nodes that stop, keys that expire, and restores."""

import asyncio
from typing import Any

import pytest
from replica_site import Site, add, like, likes, simulated, spread, until
from replicated_kit import copied_map

from coterie import App
from coterie.errors import CorruptData, InvalidConfiguration
from coterie.replicated import EventualMap, MergedMap, PNCounter
from coterie.replicated.edge.device.client import PATIENCE_S
from coterie.replicated.edge.shared.protocol import SILENCE_S
from coterie.replicated.merged.persistence import compactor, follower

pytestmark = pytest.mark.ci

YEAR_S = 365 * 86_400
RESTORED = "the engine was restored or replaced"


@pytest.fixture(autouse=True)
def frequent_snapshots(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(compactor, "COMPACT_EVERY_S", 1)
    monkeypatch.setattr(compactor, "MIN_LOG_BYTES", 0)


@simulated
async def test_nodes_that_stop_and_are_replaced_with_empty_disks_lose_nothing(site: Site) -> None:
    await site.start("abc", spread)
    for host in "abc":
        site.world.link(host, "engine", latency_s=(0.1, 0.1))
        await site.on(host, like("hot", host))
        await site.stop(host)
        assert site.nodes[host].runtime.left_behind is None
        site.restore(host, {})
    await site.start("ade", spread)
    for host in "ade":
        assert await site.contents(host, likes) == {"hot": 3, "a": 1, "b": 1, "c": 1}


@simulated
async def test_a_node_that_stops_with_undelivered_changes_says_so(
    site: Site, caplog: pytest.LogCaptureFixture
) -> None:
    await site.start("a")
    site.world.partition("a")
    await site.on("a", add("ann", "apple"))
    await site.on("a", add("bob", "pear"))
    await site.stop("a")
    error = str(site.nodes["a"].runtime.left_behind)
    assert error.startswith("2 of this node's changes")
    assert str(site.storage("a").directory) in error
    assert error in caplog.text
    site.world.heal()
    await site.start("ab")
    await site.agree("ab", {"ann": {"apple"}, "bob": {"pear"}})


def expiring(consistency: Any = "eventual", ttl_s: float | None = 30) -> tuple[App, Any]:
    program = App("shop")
    return program, copied_map(program, "visits", PNCounter, consistency, ttl_s=ttl_s)


@pytest.mark.nightly
@pytest.mark.parametrize("consistency", ["eventual", "causal"])
@simulated
async def test_keys_expire_on_all_nodes(site: Site, consistency: str) -> None:
    (program, visits), changes = expiring(consistency), list[tuple[str, Any]]()

    async def watch() -> None:
        async for change in visits.watch("idle"):
            changes.append((change.key, change.value))

    await site.start("abc", program)
    await site.connect("x", program)
    watching = site.on("b", watch())
    for key in ("idle", "busy", "again"):
        await site.on("a", visits.put(key, 5))
    await site.agree("abcx", {"idle": 5, "busy": 5, "again": 5}, visits)
    site.world.partition("c")
    await asyncio.sleep(12)
    await site.on("x", visits.update("busy", PNCounter.add))
    await asyncio.sleep(11)
    assert await site.contents("c", visits) == {}  # It needs no compactor for that.
    assert await site.on("c", visits.update("again", PNCounter.add)) == 1
    site.world.heal()
    await site.agree("abcx", {"busy": 6, "again": 1}, visits)
    await asyncio.sleep(25)
    await site.agree("abcx", {}, visits)
    assert (changes, watching.done()) == ([("idle", 5), ("idle", None)], False)


@simulated
async def test_a_key_that_is_written_during_an_outage_does_not_expire(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    # The undelivered changes take many records.
    monkeypatch.setattr("coterie.replicated.merged.state.changes._BATCH_BYTES", 1)
    program, visits = expiring(ttl_s=8)
    await site.start("a", program)
    await site.on("a", visits.put("k", 100, durable=True))
    await asyncio.sleep(6)
    site.world.partition(["engine"])
    for key in "x" * 40 + "k":
        await site.on("a", visits.update(key, PNCounter.add))
    await asyncio.sleep(3)
    site.world.heal()
    await asyncio.sleep(3)
    assert await site.on("a", visits.get("k", fresh=True)) == 101


@simulated
async def test_a_write_without_ttl_ends_an_earlier_deadline(site: Site) -> None:
    for ttl_s in (30, None):
        program, visits = expiring(ttl_s=ttl_s)
        await site.start("a", program)
        await site.on("a", visits.update("k", PNCounter.add, durable=True))
    await asyncio.sleep(30)
    program, visits = expiring(ttl_s=3600)
    await site.start("a", program)
    await site.agree("a", {"k": 2}, visits)


async def fall_behind(site: Site, visits: MergedMap[PNCounter], monkeypatch: pytest.MonkeyPatch) -> None:
    """Pause the compactor, while the Log gets many pages of records. The last one adds 1 to the key `k`."""
    monkeypatch.setattr(follower, "_PAGE", 4)
    site.world.pause("a")
    for key in "x" * 40 + "k":
        await site.on("b", visits.update(key, PNCounter.add, durable=True))


@simulated
async def test_a_compactor_that_lags_does_not_expire_a_key_that_was_written_again(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    program, visits = expiring(ttl_s=8)
    await site.start("a", program)
    await site.start("b", program)
    await site.on("b", visits.put("k", 100, durable=True))
    await asyncio.sleep(6)
    await fall_behind(site, visits, monkeypatch)
    await asyncio.sleep(3)
    site.world.resume("a")
    await asyncio.sleep(1)
    assert await site.contents("b", visits) == {"k": 101, "x": 40}


@simulated
async def test_a_compactor_that_lags_does_not_lose_the_deletion_of_a_step(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    program, visits = expiring()

    @program.task
    async def forget() -> None:
        await visits.delete("k", durable=True)

    await site.start("a", program)
    await site.start("b", program)
    await fall_behind(site, visits, monkeypatch)
    await site.on("b", forget.start())
    await asyncio.sleep(0.3)
    site.world.resume("a")
    await site.agree("ab", {"x": 40}, visits)


@pytest.mark.parametrize("wrong", "abc")
@simulated
async def test_a_clock_a_year_ahead_neither_expires_keys_nor_keeps_them(site: Site, wrong: str) -> None:
    program, visits = expiring()
    await site.start("abc", program)
    for host in "abc":
        await site.on(host, visits.put(f"before/{host}", 1))
    site.world.clock(wrong, offset_s=YEAR_S)
    for host in "abc":
        await site.on(host, visits.put(f"after/{host}", 1))
    await asyncio.sleep(10)
    await site.agree("abc", {f"{when}/{host}": 1 for when in ("before", "after") for host in "abc"}, visits)
    await asyncio.sleep(15)
    await site.agree("abc", {}, visits)


@pytest.mark.nightly
@pytest.mark.parametrize("writer", "abx")
@simulated
async def test_keys_do_not_expire_early_when_a_slow_clock_is_outvoted(site: Site, writer: str) -> None:
    program, visits = expiring()
    await site.start("a", program)
    site.world.add_host("b").clock.set(offset_s=-YEAR_S)
    await site.start("b", program)
    await site.connect("x", program)
    await asyncio.sleep(130)
    await site.on(writer, visits.put("k", 1))
    await site.start("c", program)
    await asyncio.sleep(10)
    await site.agree("abc", {"k": 1}, visits)


@pytest.mark.parametrize("begins_strong", [True, False])
@simulated
async def test_a_map_that_changes_its_consistency_is_refused(site: Site, begins_strong: bool) -> None:
    numbers = (strong := App("shop")).map("likes", int)
    await site.start("a", strong if begins_strong else spread)
    await site.on("a", numbers.put("k", 1) if begins_strong else like("k"))
    await site.stop("a")
    with pytest.raises(InvalidConfiguration, match="but its stored data is"):
        await site.start("a", spread if begins_strong else strong)
    await site.start("a", strong if begins_strong else spread)


@pytest.mark.parametrize("running", [True, False])
@simulated
async def test_a_restored_engine_wins_and_the_nodes_say_so(
    site: Site, running: bool, caplog: pytest.LogCaptureFixture
) -> None:
    await site.start("ab", spread)
    await site.on("a", like("k", "deleted", durable=True))
    restore_store, restore_log = site.back_up()
    await site.on("b", likes.delete("deleted", durable=True))
    await site.on("b", like("k", "k", "lost", durable=True))
    site.world.partition(["engine"])
    await site.on("b", like("k", "undelivered"))
    await asyncio.sleep(5)
    await restore_store()
    restore_log()
    for host in "" if running else "ab":
        site.world.kill(host)
    site.world.heal()
    await site.start("c" if running else "cab", spread)
    await site.agree("abc", {"k": 2, "deleted": 1, "undelivered": 1}, likes)
    for host in "ab":
        aside = f"{site.storage(host).directory}/before-restore"
        assert any(RESTORED in each and aside in each for each in caplog.messages)
        assert any(path.startswith(aside) for path in site.files(host))
    for host in "abc":
        await site.on(host, like("k"))
    await site.agree("abc", {"k": 5, "deleted": 1, "undelivered": 1}, likes)


@simulated
async def test_the_files_from_before_a_restore_have_all_maps(site: Site) -> None:
    program = App("shop")
    maps = [EventualMap(program, name, PNCounter) for name in ("likes", "visits")]
    await site.start("a", program)
    for key in ("first", "second"):
        restore_store, restore_log = site.back_up()
        for each in maps:
            await site.on("a", each.put(key, 1, durable=True))
        await restore_store()
        restore_log()
        for each in maps:
            assert await site.on("a", each.get(key, fresh=True)) == 0
        kept = b"".join(data for path, data in site.files("a").items() if "before-restore" in path)
        assert [each.name for each in maps if f"{each.name}/{key}".encode() not in kept] == []


@pytest.mark.nightly
@simulated
async def test_idle_nodes_notice_a_restore(site: Site) -> None:
    await site.start("ab", spread)
    restore_store, restore_log = site.back_up()
    await site.on("a", like("lost", durable=True))
    await asyncio.sleep(0.1)
    await restore_store()
    restore_log()
    await asyncio.sleep(60)
    await site.agree("ab", {}, likes)


@pytest.mark.nightly
@simulated
async def test_a_fold_that_a_restore_has_interrupted_is_completed(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    def entries() -> int:
        return len(site.storage("a").logs["likes"].view.get("likes/k"))

    monkeypatch.setattr(compactor, "MARK_S", 0.5)
    await site.start("ab", spread)
    await asyncio.gather(*(site.on(host, like("k", durable=True)) for host in "ab"))
    await until(lambda: entries() == 3)  # The compactor has claimed both totals.
    restore_store, restore_log = site.back_up()
    await site.on("a", like("lost", durable=True))
    await restore_store()
    restore_log()
    await until(lambda: entries() == 1, 120)
    await site.agree("ab", {"k": 2}, likes)


async def outgrow_the_snapshot(site: Site) -> dict[str, int]:
    """Write so much that the compactor saves a snapshot and trims the Log. Return what was written."""
    keys = [f"{number}/{'x' * 200}" for number in range(10)]
    await site.on("a", like(*keys, durable=True))
    await asyncio.sleep(6)
    assert (await site.engine.memory.log.bounds("shop._copies.likes", 0)).first > 0
    return dict.fromkeys(keys, 1)


@simulated
async def test_a_restore_of_only_the_store_is_repaired_by_a_node_that_has_its_disk(
    site: Site, caplog: pytest.LogCaptureFixture
) -> None:
    await site.start("a", spread)
    restore_store, _ = site.back_up()
    written = await outgrow_the_snapshot(site)
    await site.stop("a")
    await restore_store()
    with pytest.raises(CorruptData, match="only the Store was restored"):
        await site.start("b", spread)
    await site.start("a", spread)
    await site.start("b", spread)
    await site.agree("ab", written, likes)
    assert RESTORED not in caplog.text


@pytest.mark.nightly
@pytest.mark.parametrize("how", ["restored", "deleted"])
@simulated
async def test_nodes_continue_from_the_snapshot_if_the_end_of_the_log_is_lost(
    site: Site, how: str, caplog: pytest.LogCaptureFixture
) -> None:
    await site.start("ab", spread)
    _, restore_log = site.back_up()
    written = await outgrow_the_snapshot(site)
    await site.on("a", like("lost", durable=True))
    await site.agree("b", written | {"lost": 1}, likes)
    if how == "restored":
        restore_log()
    else:
        await site.engine.memory.log.delete("shop._copies.likes")
    await until(lambda: caplog.text.count(RESTORED) == 2, 70)
    await site.on("b", like("new"))
    await site.start("c", spread)
    await site.agree("abc", written | {"new": 1}, likes)


@simulated
async def test_steps_count_once_after_the_log_has_lost_the_only_relay(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(compactor, "COMPACT_EVERY_S", 3600)  # No snapshot has the relay either.
    program, visits = expiring(ttl_s=None)

    @program.task
    async def visit() -> None:
        await visits.update("k", PNCounter.add)

    await site.start("a", program)
    _, restore_log = site.back_up()
    await site.on("a", visit.start())
    await site.agree("a", {"k": 1}, visits)
    restore_log()
    assert await site.on("a", visits.get("k", fresh=True)) == 0
    for count in (1, 2):
        await site.on("a", visit.start())
        await site.agree("a", {"k": count}, visits)


CENTRE: dict[str, Any] = {"http": "a:8000", "http_token": "the-token-of-the-edges", "edge_maps": "likes"}
EDGE: dict[str, Any] = {
    "edge": "ws://a:8000",
    "edge_token": CENTRE["http_token"],
    "sync": "likes",
    "tls": "mesh",
}


@simulated
async def test_an_edge_sends_again_what_a_restore_has_lost(site: Site) -> None:
    await site.start("a", spread, **CENTRE)
    await site.on("a", like("old", durable=True))
    restore_store, restore_log = site.back_up()
    await site.on("a", like("lost"))
    readings = {"old": 1, "total": 7} | {f"reading/{number}": 1 for number in range(7)}
    for number in range(7):  # An edge follows only the writers of its last few starts.
        await site.start("e", spread, **EDGE)
        await site.on("e", like("total", f"reading/{number}"))
        await asyncio.sleep(1)
    await site.agree("ae", readings | {"lost": 1}, likes)
    await restore_store()
    restore_log()
    await site.on("e", like("total"))
    await asyncio.sleep(5)
    await site.agree("ae", readings | {"total": 8}, likes)


@pytest.mark.nightly
@pytest.mark.parametrize("backed_up", [0, 1, 2])
@simulated
async def test_an_edge_sends_again_what_a_restore_has_lost_that_no_node_noticed(
    site: Site, backed_up: int
) -> None:
    await site.start("a", spread, **CENTRE)
    backups = []
    for number in range(7):
        backups.append(site.back_up())
        await site.start("e", spread, **EDGE)
        await site.on("e", like("total", f"reading/{number}", durable=True))
    site.restore("a", {})
    restore_store, restore_log = backups[backed_up]
    await restore_store()
    restore_log()
    await site.start("a", spread, **CENTRE)
    await asyncio.sleep(2 * PATIENCE_S)
    await site.agree("ae", {"total": 7} | {f"reading/{number}": 1 for number in range(7)}, likes)


@simulated
async def test_an_edge_removes_what_the_centre_has_written(site: Site) -> None:
    await site.start("a", spread, **CENTRE)
    await site.on("a", like("old", durable=True))
    await site.start("e", spread, **EDGE)
    await site.on("e", likes.delete("old"))
    await site.on("e", like("new"))
    await site.agree("ae", {"new": 1}, likes)


@pytest.mark.nightly
@pytest.mark.parametrize("reset", [False, True])
@simulated
async def test_an_edge_counts_exactly_after_the_horizon(
    site: Site, reset: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    await site.start("a", spread, **CENTRE)
    await site.start("e", spread, **EDGE)
    for host in "ae":
        await site.on(host, likes.update("k", lambda count: count.add(10)))
    await asyncio.sleep(1)
    site.world.partition("e")
    await site.on("e", like("k"))
    await asyncio.sleep(3 * SILENCE_S)  # No connection outlasts a real horizon.
    if reset:
        await site.on("a", likes.delete("k"))
    monkeypatch.setattr(compactor, "MARK_S", 0.5)
    await until(lambda: len(site.storage("a").logs["likes"].view.get("likes/k")) == (0 if reset else 1))
    site.world.heal()
    await asyncio.sleep(60)
    await site.agree("ae", {"k": 1 if reset else 21}, likes)
