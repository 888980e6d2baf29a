"""Real nodes count what they did, and the console's queries return it."""

import asyncio
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

import httpx
import pytest
from measured_shop import Shop, SoldOut, app, orders, running, shop, until, value, work
from virtual import simulate

from coterie import App, CoterieError, services
from coterie._core.node.extensions import Extension
from coterie._core.telemetry import Reading, WorkKind
from coterie._ops.admin.metrics import history, top
from coterie.services.ops.admin import topology
from coterie.testing import Cluster

pytestmark = pytest.mark.ci


async def test_rate_errors_and_duration_of_each_kind_of_work(tmp_path: Path) -> None:
    async with running(tmp_path) as node:
        assert value(node, "call_errors_total", "Shop", "Shop.buy") == 0
        await work()
        for plural, singular, labels, wanted in (
            ("calls", "call", ("Shop", "Shop.buy"), (4, 1, 4)),  # SoldOut is no fault.
            ("publishes", "publish", ("orders",), (4, 0, 2)),  # One batch, and one event through the outbox.
            ("deliveries", "delivery", ("shipping", "orders"), (5, 2, 5)),
            ("workflows", "workflow", ("checkout",), (3, 2, 2)),  # The parked run has not ended.
        ):
            await until(lambda: value(node, f"{plural}_total", *labels) >= wanted[0])  # noqa: B023
            names = f"{plural}_total", f"{singular}_errors_total", f"{singular}_duration_seconds"
            count, errors, took = (value(node, name, *labels) for name in names)
            assert (count, errors, sum(took.counts)) == wanted, plural
            assert took.sum > 0


@pytest.mark.nightly
async def test_a_full_service_is_saturated_and_what_it_refuses_counts_as_errors(tmp_path: Path) -> None:
    async with running(tmp_path) as node, httpx.AsyncClient(base_url=node.http_address, timeout=None) as http:
        calls = []
        for ratio in (0.5, 1.0):
            calls.append(asyncio.create_task(http.post("/Shop/hang", json={})))
            await until(lambda: value(node, "calls_pending", "Shop.hang") == len(calls))
            assert value(node, "saturation_ratio", "server_calls", "Shop") == ratio
        assert (await http.post("/Shop/hang", json={})).status_code == 503
        for name in ("calls_total", "call_errors_total"):
            assert value(node, name, "Shop", "Shop.hang") == 1
        assert (await top(node.runtime)).queues[0].name == "server_calls Shop"
        for call in calls:
            call.cancel()
        await asyncio.wait(calls)


async def test_a_blocked_loop_shows_as_lag_and_as_lost_leases() -> None:
    async with Cluster(app, nodes=1, lease_s=0.5) as cluster:
        [node] = cluster.nodes
        await until(lambda: value(node, "loop_lag_seconds"))
        with suppress(CoterieError):
            async with app.lock("till"):
                time.sleep(0.8)
                await asyncio.Event().wait()
        await until(lambda: value(node, "member_leases_lost_total"))
        assert value(node, "lock_leases_lost_total") >= 1
        await until(lambda: value(node, "loop_lag_seconds").sum > 0.5)
        while not (nodes := (await top(node.runtime, window_s=300)).nodes):  # It has to join again.
            await asyncio.sleep(0.02)
        assert nodes[0].loop_lag_s > 0.5


async def test_top_adds_up_the_nodes_and_says_who_calls_whom(monkeypatch: Any) -> None:
    monkeypatch.setattr("coterie._ops.node.metrics.FRAME_S", 0.1)
    front = App("shop")
    client = services.client(front, Shop)
    async with Cluster(front, nodes=1, lease_s=60) as cluster:
        [caller], cluster.app = cluster.nodes, app
        servers = [await cluster.add(), await cluster.add()]
        for amount in (*[10] * 37, 1, 1, 0):
            with suppress(SoldOut, CoterieError):
                await client.buy(amount)
        served = {each.name: value(each, "calls_total", "Shop", "Shop.buy") for each in servers}
        assert {name: value(caller, "peer_calls_total", "Shop", name) or 0 for name in served} == served
        await until(lambda: value(caller, "history_bytes"))

        now, past = await top(caller.runtime, window_s=300), await history(caller.runtime, step_s=300)
        edges = await topology(caller.runtime, window_s=300)
        assert {(each.caller, each.callee) for each in edges} == {
            (caller.name, n) for n in served if served[n]
        }
        assert sum(each.per_s for each in edges) == pytest.approx(40 * sum(e.errors_per_s for e in edges))
        [buy] = now.activities["method"]
        assert (buy.labels["method"], buy.red) == ("Shop.buy", now.totals["method"])
        assert buy.red.per_s == pytest.approx(sum(each.totals["method"].per_s for each in now.nodes))
        assert past.points[-1].totals["method"].p99_s == buy.red.p99_s > 0.025
        assert not (await top(caller.runtime, at=time.time() - 3000)).nodes
        assert not (await history(caller.runtime, node=caller.name)).points[-1].totals

        await cluster.kill(2)
        silent = (await top(caller.runtime)).silent
        assert silent == ["shop-3"]


async def test_lag_shows_without_a_scrape_and_idle_partitions_cost_no_reads(monkeypatch: Any) -> None:
    from coterie.events.ops import facts

    read, reads = facts._partition, []
    monkeypatch.setattr(facts, "_SAMPLE_S", 0.01)
    monkeypatch.setattr(facts, "_partition", lambda *given: reads.append(given) or read(*given))
    async with Cluster(app, nodes=1, lease_s=60) as cluster:
        await work()
        await top(runtime := cluster.nodes[0].runtime)
        await asyncio.sleep(0.05)
        assert not reads
        await orders.publish_many([-1] * 7)
        while [each.red.pending for each in (await top(runtime)).activities["group"]] != [7]:
            await asyncio.sleep(0.02)


async def test_a_block_reports_its_own_kind_of_work() -> None:
    class Printer(Extension):
        name = "printer"
        work = (
            WorkKind(
                name="page",
                title="Pages",
                labels=("tray",),
                count=("coterie_pages_total", "Pages."),
                errors=("coterie_page_errors_total", "Paper jams."),
                duration=("coterie_page_duration_seconds", "How long a page took."),
                buckets_s=(2.0,),
            ),
        )

        def readings(self) -> list[tuple[tuple[str, ...], Reading]]:
            return [(("page", "upper"), Reading(4, 1, 2.0, (4, 0), pending=3))]

    office = App("office")
    office.use(Printer)
    async with Cluster(office, nodes=1) as cluster:
        [node] = cluster.nodes
        assert (value(node, "pages_total", "upper"), value(node, "page_errors_total", "upper")) == (4, 1)
        assert not [each for each in node._metrics.collect() if each.name == "coterie_calls_total"]
        while not (await top(node.runtime)).nodes:  # The node has yet to see its own membership.
            await asyncio.sleep(0.02)
        now, past = await top(node.runtime), await history(node.runtime)
        assert [each.title for each in now.kinds] == [each.title for each in past.kinds] == ["Pages"]
        [upper] = now.activities["page"]
        assert upper.labels == {"tray": "upper"}
        assert (upper.red.mean_s, upper.red.p50_s, upper.red.pending) == (0.5, 1.0, 3)


def test_a_simulated_node_counts_but_samples_nothing() -> None:
    async def main() -> None:
        async with Cluster(app, nodes=1) as cluster:
            await shop.buy(1)
            await asyncio.sleep(20)
            [node] = cluster.nodes
            assert value(node, "calls_total", "Shop", "Shop.buy") == 1
            assert (value(node, "loop_lag_seconds"), value(node, "history_bytes")) == (None, 0)

    simulate(main)
