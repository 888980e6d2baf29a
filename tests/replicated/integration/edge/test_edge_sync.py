"""An edge syncs its prefixes in both directions, whatever happens to it or to its connection."""

import asyncio
import itertools
import shutil
import time
from contextlib import aclosing
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any
from unittest.mock import patch

import pytest
from edge_kit import Halls, add, counts, on, resync, stock, tags, totals, until
from replicated_kit import changed

from coterie import App, Transaction, deadline
from coterie._core.node import Node, NodeConfig
from coterie._core.schedules import Tick
from coterie.errors import (
    Conflict,
    InvalidArgument,
    InvalidConfiguration,
    Outcome,
    TooLarge,
    Unavailable,
    Unsupported,
)
from coterie.events import Topic
from coterie.replicated import (
    CausalMap,
    EdgesBlock,
    EventualMap,
    PNCounter,
    Record,
    Register,
    edge_of,
    this_edge,
)
from coterie.replicated.edge.admin import edges
from coterie.replicated.edge.centre import feeds
from coterie.replicated.edge.device import client, copy
from coterie.replicated.edge.device.connection import CentreConnection
from coterie.replicated.edge.settings import edge_directory
from coterie.replicated.edge.shared.protocol import FIRST_WRITER, MAX_UPDATE_ENTRIES
from coterie.replicated.merged.persistence import compactor
from coterie.replicated.merged.persistence.journal import FileJournal
from coterie.testing import Cluster

pytestmark = pytest.mark.ci


async def test_only_subscribed_keys_travel_and_changes_are_pushed() -> None:
    async with Halls(2) as c:
        await add("b/secret")
        edge = await c.add_edge("a", "counts=a/")
        await on(edge, counts.update("a/1", lambda count: count.add(5), durable=True))
        await until(lambda: all(c.log("counts", index).get("counts/a/1") for index in (0, 1)))
        async with aclosing(counts.watch("a/")) as changes:
            assert (await on(edge, anext(changes))).value.value == 5
            await counts.delete("a/1")
            assert (await on(edge, anext(changes))).deleted
        with pytest.raises(InvalidArgument, match="does not sync 'b/secret'"):
            await on(edge, counts.get("b/secret"))
        records = FileJournal(edge_directory("halls", edge.config), lambda: None).read()
        stored = b"".join(c.app._payload_hook.decode(record) for _, record in records)
        assert (b"a/1" in stored, b"secret" in stored) == (True, False)
        (listed,) = await edges(c.nodes[0].runtime)
        assert (listed.name, listed.connected, listed.sync) == ("a", True, ["counts=a/"])
        assert 0 < listed.bytes_sent <= edge_of(edge).status().bytes_sent
        assert "coterie_edge_bytes_total" in {family.name for family in edge.runtime.collect()}


async def test_an_edge_removes_what_others_have_written_and_a_crash_does_not_undo_that() -> None:
    async with Halls() as c:
        await tags.put("a/1", {"x", "y"}, durable=True)
        await counts.put("a/1", 5, durable=True)
        edge = await c.add_edge("a", "tags,counts")
        await edge_of(edge).sync()
        await edge_of(edge).sleep()
        await on(edge, tags.update("a/1", lambda found: found.remove("x")))
        await on(edge, counts.put("a/1", 2))
        assert (set(await on(edge, tags.get("a/1"))), await on(edge, totals())) == ({"y"}, {"a/1": 2})
        await edge.crash()
        await edge_of(await c.again(edge)).sync()
        assert (set(await tags.get("a/1")), await totals()) == ({"y"}, {"a/1": 2})


@pytest.mark.nightly
async def test_sync_traffic_depends_on_the_difference_and_not_on_history_or_size() -> None:
    async with Halls() as c:
        await asyncio.gather(*(add(f"a/{n}") for n in range(2000)))
        await until(lambda: len(c.log("counts").table) == 2000)
        edge = await c.add_edge("a", "counts=a/")
        await edge_of(edge).sync()
        assert await resync(edge) < 250
        await edge_of(edge).sleep()
        for _ in range(200):
            await on(edge, add("a/7"))
        await counts.delete("a/1234", durable=True)
        assert await resync(edge) < 1200
        assert await on(edge, totals("a/")) == await totals()
        assert (await totals())["a/7"] == 201


async def test_an_absent_edge_holds_nothing_back_and_a_reset_stays() -> None:
    with patch.object(compactor, "COMPACT_EVERY_S", 0.01):
        async with Halls() as c:
            edge, log = await c.add_edge("a", "counts=a/"), c.log("counts")
            for key in ("a/continued", "a/old"):
                await on(edge, add(key, 100))
            await edge_of(edge).sync()
            await edge_of(edge).sleep()
            for key in ("a/continued", "a/old"):
                await counts.delete(key, durable=True)
            with patch.object(compactor, "MARK_S", 0):
                await until(lambda: not len(log.table))
            await on(edge, add("a/continued", 1))
            await resync(edge)
            assert await totals() == await on(edge, totals("a/")) == {"a/continued": 1}


async def test_a_changed_subscription_deletes_nothing_and_loses_nothing() -> None:
    async with Halls() as c:
        await counts.put("b/1", 1, durable=True)
        edge = await c.add_edge("a", "counts=a/")
        await edge_of(edge).sleep()
        await on(edge, add("a/unsent"))
        for sync in ("counts=b/", "counts=b/", "counts"):  # It uploads a/, then drops it, then gets it again.
            edge = await c.again(edge, sync=sync)
            await edge_of(edge).sync()
            assert await totals() == {"a/unsent": 1, "b/1": 1}
        assert await on(edge, totals()) == await totals()


async def test_a_clean_restart_keeps_the_writer_and_a_restored_disk_does_not() -> None:
    with TemporaryDirectory() as backup, patch.object(client, "_START_S", 60):
        async with Halls() as c:
            edge = await c.add_edge("a", "counts=a/")
            await on(edge, add("a/1", 1))
            await edge.close()
            shutil.copytree(
                edge.config.data, backup, dirs_exist_ok=True, ignore=shutil.ignore_patterns("*sock*")
            )
            edge = await c.again(edge)
            await on(edge, add("a/1", 10))
            await edge_of(edge).sync()
            assert sum(writer >= FIRST_WRITER for writer in c.log("counts").seen) == 1
            edge = await c.again(edge, data=backup)
            await on(edge, add("a/1", 100))
            await edge_of(edge).sync()
            assert await totals() == await on(edge, totals("a/")) == {"a/1": 111}


@pytest.mark.nightly
async def test_an_edge_avoids_a_stale_node_and_its_overlapping_uploads_converge() -> None:
    async with Halls(2) as c:
        edge = await c.add_edge("a", "tags=a/")
        await c.move(edge, 0)
        c.isolate(1)
        await on(edge, tags.update("a/1", lambda found: found.add("gone", "kept", "taken"), durable=True))
        await edge_of(edge).sleep()
        await tags.update("a/1", lambda found: found.remove("taken"), durable=True)
        await on(edge, tags.update("a/1", lambda found: found.remove("gone")))
        await c.move(edge, 1)
        await until(lambda: edge_of(edge).status().problem or edge_of(edge).status().centre)
        assert "lacks changes" in edge_of(edge).status().problem
        with patch.object(client, "PATIENCE_S", 0):
            await c.move(edge, 1)
            await until(lambda: "refuses to answer" in edge_of(edge).status().problem)
            c.rejoin(1)
            await edge_of(edge).sync()
        await edge_of(edge).sleep()  # The centre has to agree without its help.
        await until(lambda: c.log("tags", 0).seen == c.log("tags", 1).seen)
        await c.restart(await c.stop(0))  # Its journal must lead to the same state.
        for node in c.nodes:
            assert set(await on(node, tags.get("a/1"))) == {"kept"}


@pytest.mark.nightly
async def test_a_removal_waits_until_the_node_has_what_it_removes() -> None:
    with patch.object(client, "PATIENCE_S", 0):
        async with Halls(2) as c:
            edge = await c.add_edge("a", "tags=a/")
            await c.move(edge, 0)
            c.isolate(1)
            await tags.put("a/1", {"x"}, durable=True)
            await edge_of(edge).sync()
            await edge_of(edge).sleep()
            await on(edge, tags.delete("a/1"))
            await c.move(edge, 1)
            await until(lambda: "refuses to answer" in edge_of(edge).status().problem)
            c.rejoin(1)
            await until(lambda: c.log("tags", 1).seen.dominates(c.log("tags", 0).seen))
            await edge_of(edge).sync()
            assert not set(await on(c.nodes[1], tags.get("a/1")))


async def test_an_edge_gets_reads_and_confirmations_only_for_data_in_the_engine() -> None:
    async with Halls() as c:
        edge = await c.add_edge("a", "counts=a/")
        await edge_of(edge).sync()
        c.isolate(0)
        await add("a/centre")
        await edge_of(edge).sleep()
        synced_at = edge_of(edge).status().synced_at
        edge_of(edge).wake()
        await until(lambda: edge_of(edge).status().synced_at != synced_at)
        await on(edge, add("a/edge"))
        await until(lambda: "refuses to answer" in edge_of(edge).status().problem)
        assert edge_of(edge).status().pending_keys == 1
        assert (await totals(), await on(edge, totals("a/"))) == ({"a/centre": 1}, {"a/edge": 1})
        c.rejoin(0)
        await until(lambda: c.log("counts").get("counts/a/centre"))
        await edge_of(edge).sync()
        assert await totals() == await on(edge, totals("a/")) == {"a/centre": 1, "a/edge": 1}


async def test_a_fresh_read_on_an_edge_never_misses_a_durable_write() -> None:
    async with Halls(2) as c:
        edge = await c.add_edge("a", "counts=a/")
        await c.move(edge, 1)
        await edge_of(edge).sync()
        c.isolate(1)
        await counts.put("a/1", 5, durable=True)
        with c.on(edge), deadline(0.5), pytest.raises(Unavailable) as refused:
            await counts.get("a/1", fresh=True)
        assert refused.value.outcome is Outcome.NOT_APPLIED
        c.rejoin(1)
        assert (await on(edge, counts.get("a/1", fresh=True))).value == 5


@pytest.mark.nightly
async def test_an_edge_sends_its_own_writes_again_to_an_engine_that_has_lost_them() -> None:
    async with Halls() as c:
        edge, own = await c.add_edge("a", "counts=a/"), {f"a/{n}": 1 for n in range(6)}
        await counts.put("a/centre", 1, durable=True)
        for key in own:  # Each by another writer.
            await on(edge, counts.put(key, 1, durable=True))
            await edge.crash()
            edge = await c.again(edge)
        await edge_of(edge).sleep()
        await c.replace_engine()
        await c.move(edge, 0)
        await edge_of(edge).sync()
        assert await totals() == await on(edge, totals("a/")) == own


async def test_a_tick_that_fails_offline_is_not_repeated() -> None:
    app, ticks = App("once"), list[float]()
    limits = app.map("limits", int)
    app.use(EdgesBlock)

    @app.every(1)
    async def measure(tick: Tick) -> None:
        if edge := this_edge():
            ticks.append(tick.due)
            await edge.sleep()
            await limits.get("k")

    async with Cluster(app, nodes=1, edge_maps="limits") as c:
        await c.add_edge("a", "")
        await until(lambda: len(ticks) > 1)
    assert ticks[0] != ticks[1]


@pytest.mark.nightly
@pytest.mark.parametrize("answered", [False, True])
async def test_a_crash_at_every_message_loses_nothing_and_the_sync_resumes(
    answered: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(copy, "BATCH_BYTES", 400)
    monkeypatch.setattr(feeds, "BATCH_BYTES", 400)
    round_trip, left, sent = CentreConnection.ask, -1, []

    async def hang(self: CentreConnection, *request: Any) -> bytes:
        nonlocal left
        reply = await round_trip(self, *request) if left != 1 or answered else b""
        left -= 1
        return reply if left else await asyncio.Future[bytes]()

    monkeypatch.setattr(CentreConnection, "ask", hang)
    async with Halls() as c:
        for number in itertools.count(1):
            edge, keys = await c.add_edge("a", f"counts={number}/"), [f"{number}/{n}" for n in range(40)]
            await edge_of(edge).sleep()
            await asyncio.gather(*map(add, keys), *(on(edge, add(key, 10)) for key in keys * 2))
            await until(lambda keys=keys: all(c.log("counts").get(f"counts/{key}") for key in keys))
            left = number
            edge_of(edge).wake()
            await until(lambda edge=edge: not left or not edge_of(edge).status().pending_keys)  # noqa: B023
            if left or not edge_of(edge).status().pending_keys:
                break
            await edge.crash()
            edge = await c.again(edge)
            sent.append(edge_of(edge).status().bytes_sent + edge_of(edge).status().bytes_received)
            assert (
                await totals(f"{number}/") == await on(edge, totals(f"{number}/")) == dict.fromkeys(keys, 21)
            )
            await edge.close()
        left = -1
    assert len(sent) >= 8
    assert sent[-1] < sent[0]


async def test_an_edge_that_falls_behind_compares_again(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(feeds, "MAX_BEHIND_KEYS", 5)
    async with Halls() as c:
        edge = await c.add_edge("a", "counts")
        await asyncio.gather(*(add(f"a/{n}") for n in range(50)))
        await until(lambda: len(c.log("counts").table) == 50)
        await edge_of(edge).sync()
        assert len(await on(edge, totals())) == 50


async def test_two_versions_keep_each_others_fields() -> None:
    class Old(Record):
        parts: PNCounter

    class New(Old):
        faults: PNCounter

    older, newer = App("plant"), App("plant")
    old, new = (
        EventualMap(older, "hours", Old),
        EventualMap(newer, "hours", New),
    )
    async with Cluster(older, nodes=1, edge_maps="hours") as c:
        behind, c.app = await c.add_edge("a", "hours"), newer
        ahead = await c.add_edge("b", "hours")
        await on(ahead, new.put("k", {"parts": 1, "faults": 7}, durable=True))
        await edge_of(behind).sync()
        await on(behind, old.update("k", lambda hour: hour.parts.add(), durable=True))
        hour = await on(ahead, new.get("k", fresh=True))
        assert (hour.parts.value, hour.faults.value) == (2, 7)


async def test_strong_maps_work_through_the_centre_and_refuse_without_it() -> None:
    async with Halls() as c:
        edge = await c.add_edge("a", "")
        await edge_of(edge).sync()
        await stock.put("brief", 9, ttl_s=600)
        with c.on(edge):
            version = await stock.put("x", 1)
            assert await stock.update("x", lambda n: n + 1, default=0) == 2
            with pytest.raises(Conflict):
                await stock.put("x", 5, expect=version)
            assert {each.key: each.value async for each in stock.scan()} == {"brief": 9, "x": 2}
            assert await stock.get_many(["x", "y"]) == {"x": 2}
            await stock.delete("x")
            assert await stock.get("x") is None
            for work in (
                stock.update("brief", lambda _: 1),
                stock.put("y", 1, ttl_s=5),
                anext(stock.watch()),
                stock.put_many({"p": 1, "q": 2}),
            ):
                with pytest.raises(Unsupported, match=r"an edge node|this node cannot use ttl_s"):
                    await work
            await edge_of(edge).sleep()
            with pytest.raises(Unavailable, match="the edge is offline") as refused:
                await stock.put("x", 1)
        assert refused.value.outcome is Outcome.NOT_APPLIED


@pytest.mark.nightly
async def test_the_centre_takes_the_largest_update_that_an_edge_accepts() -> None:
    async with Halls() as c:
        edge, elements = await c.add_edge("a", "tags"), set(map(str, range(MAX_UPDATE_ENTRIES)))
        for change in (
            lambda s: s.add(*elements),
            lambda s: s.add(*sorted(elements)[:8500]),  # An entry that replaces another takes twice the room.
            lambda s: (s.add("x"), s.remove("7")),
        ):
            await on(edge, tags.update("k", change))
            await edge_of(edge).sync()
        assert set(await tags.get("k")) == elements - {"7"} | {"x"}
        await on(edge, tags.put("long", {"x" * 520_000}, durable=True))
        assert set(await tags.get("long")) == {"x" * 520_000}
        for too_large in (elements | {"x"}, {"x" * 530_000}):
            with pytest.raises(TooLarge, match="split it"):
                await on(edge, tags.put("other", too_large))


async def test_a_clock_a_year_ahead_does_not_win() -> None:
    app = App("clocks")
    modes = EventualMap(app, "modes", Register[str])
    async with Cluster(app, nodes=1, edge_maps="modes") as c:
        edge = await c.add_edge("a", "modes")
        await edge_of(edge).sync()
        await edge_of(edge).sleep()
        for node, ahead_s in ((edge, 365 * 86400), (c.nodes[0], 5)):
            with patch.object(type(node._clock), "time", return_value=time.time() + ahead_s):
                await on(node, modes.put("k", node.name, durable=node is not edge))
        await resync(edge)
        assert (await modes.get("k")).value == c.nodes[0].name


async def test_schedules_run_on_an_edge_and_other_features_are_refused() -> None:
    app, ticked = App("whole"), asyncio.Event()
    ticks, orders = app.map("ticks", int), Topic(app, "orders", str)
    causal = CausalMap(app, "causal", PNCounter)

    @app.every(1)
    async def tick() -> None:
        if edge := this_edge():
            await ticks.put(edge.name, 1)
            ticked.set()

    @app.workflow
    async def ship() -> None: ...

    @app.transactional
    async def pay(txn: Transaction) -> None: ...

    async with Cluster(app, nodes=1, edge_maps="ticks") as c:
        edge = await c.add_edge("a", "")
        await until(ticked.is_set)
        assert await ticks.get("a") == 1
        await edge_of(edge).sleep()
        with c.on(edge):
            for work in (
                lambda: orders.publish("x"),
                lambda: ship.start("1"),
                pay,
                lambda: app.lock("l").__aenter__(),
                lambda: causal.get("k"),
            ):
                with pytest.raises(Unsupported, match="edge node"):
                    await work()


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"edge": "https://centre"}, "must be wss://"),
        ({"edge": "wss://me:secret@centre"}, "COTERIE_EDGE_TOKEN"),
        ({"edge": "ws://centre"}, "unencrypted"),
        ({"edge": "", "sync": "m"}, "only to edge nodes"),
        ({"engine": "redis://centre"}, "setting of the centre"),
        ({"sync": "plain="}, "MAP=PREFIX"),
        ({"sync": "plan"}, "no eventual map 'plan'"),
        ({"sync": "causal"}, "is causal"),
        ({"local_services": "Nope"}, "no service 'Nope'"),
        ({"edge_ca": "missing.pem"}, "cannot be loaded"),
        ({"edge": "", "edge_maps": "causal"}, "is causal"),
        ({"edge": "", "edge_maps": "plan"}, "no map 'plan'"),
    ],
)
async def test_wrong_settings_are_refused_at_the_start(settings: Any, message: str, tmp_path: Path) -> None:
    app = App("wrong")
    CausalMap(app, "causal", PNCounter)
    with pytest.raises(InvalidConfiguration, match=message):
        await Node(
            app, changed(NodeConfig(data=str(tmp_path)), **{"edge": "wss://localhost:1"} | settings)
        ).start()
