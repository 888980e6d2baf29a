"""What the console's API adds to the operations on runs: counts, permissions, audit lines, sharing."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import httpx
import pytest
from admin_sample import Api

from coterie import App
from coterie._core.engines.memory.store import MemoryStore
from coterie._core.kernel.command_line import CommandLine
from coterie._core.node import Node, NodeConfig
from coterie._core.node.status import FACTS
from coterie._core.ports.context import Principal
from coterie._core.runs.client import Runs
from coterie._ops.http import operators
from coterie._ops.http.api_keys import ApiKeys
from coterie.errors import Unavailable

app = App("desk")
CUSTOMER = {"arguments": {"customer": "42"}}


@app.task
async def bill(customer: int) -> None: ...


@asynccontextmanager
async def console(role: str = "coterie-operator") -> AsyncIterator[tuple[Node, Api]]:
    """Serve three finished runs, of which two are for the customer 42."""
    node = Node(app, NodeConfig(engine="memory://", http="127.0.0.1:0", gateway={"api_keys": True}))
    await node.start()
    try:
        for number, customer in enumerate((42, 42, 7)):
            await bill.options(id=f"b{number}").run(customer)
        key = await ApiKeys(node.runtime).create(Principal("service", "ada", roles=(role,)), 600)
        async with httpx.AsyncClient(base_url=node.http_address, timeout=60, verify=False) as http:
            http.headers["authorization"] = f"Bearer {key}"
            yield node, Api(http)
    finally:
        await node.close()


def audit_lines(caplog: pytest.LogCaptureFixture) -> list[tuple[str, str]]:
    return [
        (vars(each)["target"], vars(each)["outcome"])
        for each in caplog.records
        if each.name == "coterie.audit"
    ]


async def test_an_observer_cannot_search_count_or_preview_by_arguments() -> None:
    async with console("coterie-observer") as (_, api):
        queries = ("list_runs", "count_runs", "run_errors", "run_chart", "suggest_filter")
        for name in (*queries, "retry_runs/preview", "delete_runs/preview"):
            await api(name, task="bill")
            assert (await api.post(name, **CUSTOMER)).status_code == 403


async def test_an_action_is_counted_and_logged_with_its_filter(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    caplog.set_level("INFO", "coterie.audit")
    monkeypatch.setattr(app.state(CommandLine), "launcher", "python manage.py")
    async with console() as (_, api):
        preview = await api("delete_runs/preview", **CUSTOMER)
        await api("delete_runs", **CUSTOMER)
        await api("delete_runs", arguments={"password": "hunter2"})
    assert preview["count"] == 2
    assert preview["command"] == "python manage.py coterie runs delete --yes --argument customer=42"
    assert audit_lines(caplog) == [
        ("desk --argument customer=42", "previewed"),
        ("desk --argument customer=42 count=2", "ok"),
        ("desk --argument password=(secret) count=0", "ok"),
    ]


async def test_an_action_that_fails_midway_logs_its_count(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    caplog.set_level("INFO", "coterie.audit")
    async with console() as (node, api):
        store = type(node.runtime.ports.store)
        commit = store.commit

        async def failing(self: Any, given: Any) -> int:
            if "bill/b0" in repr(given):
                raise Unavailable("the engine is gone")
            return await commit(self, given)

        monkeypatch.setattr(store, "commit", failing)
        assert not (await api.post("delete_runs", task="bill")).is_success
    assert audit_lines(caplog) == [("desk --task bill count=2", "unknown")]


async def test_the_count_of_a_preview_has_a_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(operators, "_QUERY_TIMEOUT_S", 0.01)
    async with console() as (node, api):
        monkeypatch.setattr(
            type(node.runtime.bindings[Runs].storage), "count", lambda *_: asyncio.Event().wait()
        )
        assert "did not finish within" in (await api.post("delete_runs/preview", all=True)).text


@pytest.fixture
def _slow_engine(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep heavy results for as long as is allowed, and no other results."""
    monkeypatch.setattr(operators, "_FRESH_S", 0.0)
    monkeypatch.setattr(operators, "_HEAVY_FACTOR", 1e12)
    scan = MemoryStore.scan

    async def slow_scan(*args: Any, **options: Any) -> Any:
        await asyncio.sleep(0.002)  # The loop's clock may count whole milliseconds.
        return await scan(*args, **options)

    monkeypatch.setattr(MemoryStore, "scan", slow_scan)


@pytest.mark.usefixtures("_slow_engine")
async def test_heavy_results_are_kept_until_an_action_and_within_limits(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def count_after_another_run() -> int:
        await bill.run(1)
        return (await api("count_runs"))["total"]

    monkeypatch.setattr(operators, "_MAX_QUERIES", 2)
    async with console() as (_, api):
        assert await count_after_another_run() == 4
        assert await count_after_another_run() == 4
        for search in "ab":
            await api("count_runs", search=search)
        assert await count_after_another_run() == 6
        monkeypatch.setattr(operators, "_MAX_AGE_S", 0.0)
        await api("resume_queue", all=True)
        assert await count_after_another_run() == 7
        assert await count_after_another_run() == 8


@pytest.mark.usefixtures("_slow_engine")
async def test_a_diagnosis_is_kept_only_while_all_nodes_answer(monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(_: None) -> Any:
        raise Unavailable("the node is silent")

    monkeypatch.setattr(operators, "_NODE_TIMEOUT_S", 30.0)
    async with console() as (node, api):
        assert await api("doctor") == await api("doctor")
        FACTS.answer(node.runtime, fail)
        assert not (await api("nodes"))[0]["answers"]
        assert (await api("doctor"))["nodes"] == 0
        FACTS.answer(node.runtime, lambda _: node._facts())
        assert (await api("doctor"))["nodes"] == 1
        assert (await api("nodes"))[0]["answers"]
