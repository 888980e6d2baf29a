"""The console's queries and actions, over HTTP, on a running node."""

import asyncio
import json
from contextlib import suppress

import pytest
from admin_sample import ENDPOINTS, app, ask, cards, orders, pay, sealed, serving, stock

from coterie import App, services
from coterie._core.node.status import FACTS, NodeFacts
from coterie._core.ports.context import current
from coterie._ops.admin.nodes import nodes
from coterie._ops.http import operators as admin
from coterie.errors import Conflict, LeaseLost, Unavailable
from coterie.services import quorum, service
from coterie.services.ops.admin import breakers
from coterie.testing import Cluster


@pytest.fixture(autouse=True)
def _no_sharing(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(admin, "_FRESH_S", 0.0)
    monkeypatch.setattr(admin, "_NODE_TIMEOUT_S", 30.0)


@pytest.mark.nightly
async def test_each_query_answers_or_names_the_missing_argument() -> None:
    async with serving() as (_, api):
        for name, endpoint in ENDPOINTS.items():
            if not endpoint.acts and name != "faults":
                reply = await api.post(name)
                assert reply.status_code == 200 or "missing required field" in reply.text, reply.text
        assert "unknown field `limt`" in (await api.post("list_runs", limt=1)).text
        assert "<= 500" in (await api.post("list_runs", limit=10**9)).text
        assert "did you mean stock?" in (await api.post("scan_map", name="stok")).text


async def test_maps() -> None:
    async with serving() as (_, api):
        for key in "abc":
            version = (await api("put_entry", name="stock", key=key, value=str(2**60 + 1)))["result"]
        assert (await api("scan_map", name="stock", limit=2))["more"]
        last = {"key": "c", "value": str(2**60 + 1), "version": version, "undecodable": None}
        assert await api("scan_map", name="stock", after="b") == {"entries": [last], "more": False}
        assert (await api.post("delete_entry", name="stock", key="c", expect=version - 1)).status_code == 409
        await api("delete_entry/preview", name="stock", key="c")
        assert await stock.get("c")
        await api("delete_entry", name="stock", key="c", expect=version)
        assert await stock.get("c") is None


async def test_values_are_shown_as_the_payload_codec_decodes_them() -> None:
    async with serving() as (_, api):
        await cards.put("ada", "4111-1111")
        await sealed.publish("4111-1111")
        await pay.options(id="1").run("4111-1111")
        shown = [
            await api.until("dead_letters", lambda found: found["dead_letters"], name="sealed"),
            await api("scan_map", name="cards"),
            await api("run_values", run="pay/1"),
            await api("list_runs", status=["done"], with_arguments=True),
        ]
        assert all("4111-1111" in json.dumps(each) for each in shown)


async def test_the_admin_api_calls_methods_and_streams() -> None:
    async with serving() as (_, api):
        assert (await api("call", method="Desk.add", arguments='{"a": 2}'))["result"]["values"] == ["3"]
        assert set((await api("call", method="Desk.endless"))["result"]["values"]) == {"1"}
        assert "expected `int`" in (await api.post("call", method="Desk.add", arguments='{"a": ""}')).text


async def test_the_admin_api_lists_and_resolves_dead_letters() -> None:
    async with serving() as (_, api):
        for order in ("first", "second"):
            await orders.publish(order)
        await api.until("topics", lambda found: found[0]["dead_letters"] == 2, name="orders")
        ids = {
            each["value"]: each["id"] for each in (await api("dead_letters", name="orders"))["dead_letters"]
        }
        assert "either by id or with --all" in (await api.post("drop_dead_letters", name="orders")).text
        await api("drop_dead_letters", name="orders", ids=[ids['"first"']])
        await stock.put("fixed", 1)
        assert (await api("replay_dead_letters", name="orders", all=True))["result"] == 1
        await api.until("scan_map", lambda found: found["entries"], name="stock", prefix="second")
        assert await stock.get("first") is None


async def test_the_admin_api_controls_runs_singly_and_in_bulk() -> None:
    async with serving() as (_, api):
        first, *_ = [await ask.options(id=name).start() for name in ("one", "two", "three")]
        await api.until("show_run", lambda found: found["choices"], run="ask/one")
        assert [each["run"] for each in (await api("list_runs", search="thr"))["runs"]] == ["ask/three"]
        await api("signal_runs", name="approved", value="true", paths=["ask/one"])
        assert await first.result()
        assert "no runs were selected" in (await api.post("cancel_runs")).text
        forked = await api("fork_runs", paths=["ask/one", "ask/none"], from_step="is_fixed")
        assert forked["message"].startswith("Started 1 run; 1 refused")
        await api("cancel_runs", paths=["ask/two", "ask/three", *forked["result"]["changed"]])
        await api.until("run_overview", lambda found: found["counts"]["cancelled"] == 3)
        retried = await api("retry_runs", status=["cancelled"])
        assert retried["message"].startswith("Retried 0 runs; 3 refused")
        assert (await api("fork_runs", status=["cancelled"]))["message"] == "Started 3 runs."


async def test_locks() -> None:
    async with serving() as (_, api):
        with suppress(LeaseLost):
            async with app.lock("till"):
                held = (await api("nodes"))[0]["leases"]
                await api("release_lock", name="till")
                await asyncio.Event().wait()
        assert {"kind": "lock", "name": "till"} in held
        assert (await api("locks"))["locks"] == []


async def test_a_paused_job_runs_on_request_and_stays_paused() -> None:
    async with serving() as (_, api):
        await api("pause_schedule", name="close")
        await api("run_schedule", name="close")
        found = await api.until("schedules", lambda found: found["schedules"][0]["ticks"] == {"done": 1})
        assert found["schedules"][0]["paused"]
        assert await stock.get("closed") == 1


async def test_an_extra_run_does_not_overlap_another() -> None:
    other, began = App("jobs"), asyncio.Event()

    @other.cron("0 3 29 2 *")
    async def slow() -> None:
        began.set()
        await asyncio.Event().wait()

    async with Cluster(other, lease_s=60):
        await slow.trigger()
        await began.wait()
        with pytest.raises(Conflict, match="already has a run in progress"):
            await slow.trigger()
        assert [run.attempt for run in await slow.history()] == [1]


@pytest.mark.nightly
async def test_many_tabs_share_one_query_and_their_number_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(admin, "_FRESH_S", 3600.0)
    monkeypatch.setattr(admin, "_MAX_QUERIES", 3)
    monkeypatch.setattr(admin, "_NODE_TIMEOUT_S", 10.0)
    async with serving() as (node, api):
        asked: list[None] = []

        def facts(_: None) -> NodeFacts:
            asked.append(None)
            return node._facts()

        FACTS.answer(node.runtime, facts)
        await asyncio.gather(*(api("nodes") for _ in range(20)))
        assert len(asked) == 1
        replies = [await api.post("scan_map", name="stock", prefix=prefix) for prefix in "abc"]
        assert [each.is_success for each in replies] == [True, True, False]
        await api("put_entry", name="stock", key="a", value="1")
        assert (await api("scan_map", name="stock", prefix="a"))["entries"], "an action ends the sharing"


@pytest.mark.ci
async def test_a_node_that_hangs_is_listed_as_silent() -> None:
    async with Cluster(App("hangs"), lease_s=60) as cluster:
        first, second, _ = (node.runtime for node in cluster.nodes)
        FACTS.answer(second, lambda _: asyncio.Event().wait())
        while len(found := await nodes(first)) < 3:
            pass
        assert [each.answers for each in found] == [True, False, True]
        assert found[1].error == "timed out after 2 s"


async def test_an_open_breaker_is_listed() -> None:
    other = App("breaks")

    @service(other)
    class Flaky:
        async def read(self) -> int:
            if current().node == cluster.nodes[1].name:
                raise Unavailable("its disk is gone")
            await asyncio.sleep(0.01)
            return 1

    client = quorum(services.client(other, Flaky), 2, of=3)
    async with Cluster(other, lease_s=60) as cluster, asyncio.timeout(60):
        while not (found := (await breakers(cluster.nodes[2].runtime)).breakers):
            await asyncio.gather(*(client.read() for _ in range(10)), return_exceptions=True)
        assert (found[0].node, found[0].peer) == (cluster.nodes[0].name, cluster.nodes[1].name)
