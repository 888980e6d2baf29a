"""The gateway of an app that has only a task and a map: health, metrics, the console, and who may do what."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import httpx
import pytest

from coterie import App, Authorizer, Node, NodeConfig, Principal, Transaction, acting_as
from coterie._ops.http.api_keys import ApiKeys
from coterie.errors import NotFound, PermissionDenied
from coterie.testing import Cluster

pytestmark = pytest.mark.ci

app = App("jobs")
counts = app.map("counts", int)
TOKEN = "t" * 16
WRITE = {"name": "counts", "key": "a", "value": "1"}
ADA, GUEST = Principal("user", "ada"), Principal("user", "guest")


@app.task
async def double(number: int) -> int:
    return 2 * number


@app.transactional
async def count(txn: Transaction, key: str) -> None:
    txn.put(counts, key, 1)


@asynccontextmanager
async def served(token: str = "", **gateway: Any) -> AsyncIterator[tuple[Node, httpx.AsyncClient]]:
    config = NodeConfig(engine="memory:", http="127.0.0.1:0", http_token=token, lease_s=60, gateway=gateway)
    node = Node(app, config)
    await asyncio.create_task(node.start())
    try:
        async with httpx.AsyncClient(base_url=node.http_address, verify=False, timeout=None) as web:
            yield node, web
    finally:
        await node.close()


async def statuses(web: httpx.AsyncClient) -> list[int]:
    """Return the statuses of reading the metrics, looking at the console, and acting in it."""
    answers = [
        await web.get("/metrics"),
        await web.post("/console/api/nodes", json={}),
        await web.post("/console/api/put_entry", json=WRITE),
    ]
    return [each.status_code for each in answers]


async def test_a_node_without_extensions_serves_health_and_metrics_and_nothing_else() -> None:
    assert not app._extensions
    async with served() as (node, web):
        assert (await web.get("/healthz")).json() == {"status": "alive", "app": "jobs", "node": node.name}
        assert (await web.get("/readyz")).json() == {"ready": True, "node": node.name, "reasons": []}
        assert (await web.post("/healthz")).status_code == 405
        for path in ("/", "/openapi.json", "/workflows/double/start", "/made/up"):
            answer = await web.get(path)
            assert answer.status_code == 404
            assert answer.json()["hint"] == "available paths: /healthz, /readyz, /metrics"
        assert "the console is disabled" in (await web.get("/console/")).text
        metrics = (await web.get("/metrics")).text
    assert 'coterie_http_requests_total{route="/healthz",status="200"} 1' in metrics
    assert 'coterie_http_requests_total{route="",status="404"} 5' in metrics
    assert "made" not in metrics


async def test_a_token_protects_everything_but_the_health_checks() -> None:
    async with served(TOKEN) as (_, web):
        paths = ("/healthz", "/readyz", "/metrics", "/made/up")
        assert [(await web.get(path)).status_code for path in paths] == [200, 200, 401, 401]
        web.headers["authorization"] = f"Bearer {TOKEN}"
        assert [(await web.get(path)).status_code for path in paths] == [200, 200, 200, 404]


@pytest.mark.parametrize("credential", ["API key", "login link"])
@pytest.mark.parametrize(
    ("role", "expected"),
    [
        ("unknown", [403, 403, 403]),
        ("coterie-viewer", [200, 403, 403]),
        ("coterie-observer", [200, 200, 403]),
        ("coterie-operator", [200, 200, 200]),
    ],
)
async def test_built_in_roles_decide_on_the_metrics_and_the_console(
    credential: str, role: str, expected: list[int]
) -> None:
    who = Principal("user", "ada", roles=(role,))
    async with served(api_keys=True, login=True) as (node, web):
        assert await statuses(web) == [401, 401, 401]
        if credential == "API key":
            web.headers["authorization"] = f"Bearer {await ApiKeys(node.runtime).create(who, 600)}"
        else:
            link = await ApiKeys(node.runtime, "login link").create(who, 600)
            answer = await web.post("/login/link", headers={"authorization": f"Bearer {link}"})
            web.headers["cookie"] = answer.headers["set-cookie"].partition(";")[0]
        assert await statuses(web) == expected
        assert ("/metrics" in (await web.get("/made/up")).text) == (role != "unknown")


async def test_by_default_a_principal_may_do_anything_except_reach_the_runs_of_others() -> None:
    async with Cluster(app, nodes=1, lease_s=30):
        with acting_as(ADA):
            await counts.put("a", 1)
            assert await double.options(id="mine").run(2) == 4
        with acting_as(GUEST), pytest.raises(NotFound):
            await double.handle("mine").result()


class ReadOnlyGuest(Authorizer):
    def check(self, who: Principal, action: str, target: str, key: str, arguments: Any) -> str:
        if who == GUEST and action in {"start", "write"}:
            return "guests only read"
        return super().check(who, action, target, key, arguments)


async def test_a_custom_authorizer_denies_starts_and_writes(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(app, "authorizer", ReadOnlyGuest())
    caplog.set_level("INFO", "coterie.audit")
    async with Cluster(app, nodes=1, lease_s=30):
        with acting_as(GUEST):
            with pytest.raises(PermissionDenied, match="user:guest may not start double: guests only read"):
                await double.options(id="denied").start(1)
            for write in (lambda: counts.put("a", 1), lambda: counts.delete("a"), lambda: count("a")):
                with pytest.raises(PermissionDenied, match="may not write counts"):
                    await write()
            assert await counts.get("a") is None
        with pytest.raises(NotFound):
            await double.handle("denied").status()
        for who in (ADA, None):
            with acting_as(who):
                await counts.put("a", await double(1))
    lines = [vars(each) for each in caplog.records if each.name == "coterie.audit"]
    assert [(each["action"], each["target"]) for each in lines[:2]] == [
        ("start", "double"),
        ("write", "counts"),
    ]
