"""Runs over HTTP: what a client can do with them, and what it cannot reach."""

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Any

import httpx
import pytest
from openapi_spec_validator import validate
from virtual import on_cluster

from coterie import App, Principal, principal, receive, step
from coterie._core.node import Node, NodeConfig
from coterie._ops.http import GatewayConfig
from coterie._ops.http.api_keys import ApiKeys
from coterie.access import ANYONE, MEMBERS, Role, allow, grant, restrict
from coterie.errors import InvalidConfiguration
from coterie.services import ServiceBlock, ServiceSettings
from coterie.testing import Cluster

pytestmark = pytest.mark.ci

app = App("shop")
app.use(ServiceBlock)
CUSTOMER = grant(app, Role("customer", "orders:write"), to=["user:*"])
CLERK = grant(app, Role("clerk", "orders:manage"), to=["service:clerk"])
address = app.signal("address", str, validate=bool)
paid = app.signal("paid", bool)
tip = app.update("tip", int, answer=str)
progress = app.query("progress", list[str])
SERVED = {
    "checkout": ("address", "progress"),
    "waiter": ("tip",),
    "note": ("address",),
    "fail": (),
    "inner": (),
}


@dataclass
class Order:
    sku: str
    count: int = 1


@app.error(status=409)
class SoldOut(Exception):
    pass


async def buyer() -> str:
    return principal().name


async def fall(declared: bool) -> None:
    raise SoldOut("no tea") if declared else ValueError("the password is hunter2")


@restrict(app, start=allow(CUSTOMER, when=lambda q: q.arguments["order"].count < 10), manage=CLERK)
@app.workflow
async def checkout(order: Order, *, id: str = "") -> str:  # noqa: A002
    """Send an order."""
    progress.set([])
    first = await receive(address)
    progress.set([first])
    return f"{order.count} {order.sku}{id} for {await step(buyer)} to {first}, {await receive(address)}"


@restrict(app, start=ANYONE)
@app.workflow
async def waiter() -> None:
    request = await receive(tip)
    await request.answer(f"thanks for {request.value}")
    await receive(paid)


@restrict(app, start=CUSTOMER, manage=CLERK)
@app.workflow
async def note() -> int:
    return 1


@restrict(app, start=CUSTOMER, manage=CLERK)
@app.workflow(name="note", version=2)
async def better_note(text: str) -> str:
    return text


@restrict(app, start=CUSTOMER)
@app.workflow
async def fail(declared: bool) -> None:
    await step(fall, declared)


@app.workflow
async def inner() -> None: ...


@restrict(app, start=ANYONE)
@app.workflow
async def unnamed() -> None: ...


class Client:
    def __init__(self, web: httpx.AsyncClient) -> None:
        self.web = web

    async def post(self, path: str, key: str = "", **body: Any) -> httpx.Response:
        return await self.web.post(
            f"/workflows/{path}", json=body, headers={"Idempotency-Key": key} if key else {}
        )

    async def ok(self, path: str, key: str = "", **body: Any) -> Any:
        response = await self.post(path, key, **body)
        assert response.status_code == 200, response.text
        return response.json()

    async def refused(self, path: str, key: str = "", **body: Any) -> int:
        return (await self.post(path, key, **body)).status_code


def serving(workflows: dict[str, tuple[str, ...]]) -> NodeConfig:
    settings = ServiceSettings(workflows=workflows)
    return NodeConfig(engine="memory:", http="127.0.0.1:0", lease_s=60, extensions=(settings,))


async def client(cluster: Cluster, who: str = "") -> Client:
    node, headers = cluster.nodes[0], {}
    if who:
        kind, _, name = who.partition(":")
        headers["Authorization"] = f"Bearer {await ApiKeys(node.runtime).create(Principal(kind, name), 900)}"
    node.runtime.config = node.config.with_settings(ServiceSettings(workflows=SERVED))
    gateway = node._open_gateway(GatewayConfig(api_keys=True))
    transport = httpx.ASGITransport(gateway)
    return Client(httpx.AsyncClient(transport=transport, base_url="http://localhost", headers=headers))


TEA = {"order": {"sku": "tea"}}
OF_A_RUN = ("status", "follow", "result", "cancel", "query/progress", "follow/progress")


@on_cluster(app, needs_virtual_time=True)
async def test_a_client_starts_signals_and_follows_a_run(cluster: Cluster) -> None:
    ada = await client(cluster, "user:ada")
    run = await ada.ok("checkout/start", arguments={**TEA, "id": "!"})
    states = asyncio.create_task(ada.post("checkout/follow", **run))
    answers = asyncio.create_task(ada.post("checkout/follow/progress", **run))
    assert (await ada.post("checkout/result", **run)).json()["code"] == "deadline_exceeded"
    assert (await ada.ok("checkout/status", **run))["waits_for"] == ["address"]
    assert await ada.refused("checkout/signal/address", **run, value=5) == 400
    assert await ada.refused("checkout/signal/address", **run, value="") == 400
    for _ in range(2):
        await ada.ok("checkout/signal/address", "first", **run, value="Rome")
    assert await ada.refused("checkout/signal/address", "first", **run, value="Oslo") == 422
    await asyncio.sleep(1)
    await ada.ok("checkout/signal/address", **run, value="Italy")
    assert await ada.ok("checkout/result", **run) == "1 tea! for ada to Rome, Italy"
    assert await ada.ok("checkout/query/progress", **run) == ["Rome"]
    assert [json.loads(line) for line in (await answers).iter_lines()] == [[], ["Rome"]]
    seen = [json.loads(line)["status"] for line in (await states).iter_lines()]
    assert "waiting" in seen
    assert seen[-1] == "done"
    assert await ada.refused("checkout/signal/address", **run, value="late") == 409


@on_cluster(app, needs_virtual_time=True)
async def test_a_start_can_be_repeated(cluster: Cluster) -> None:
    ada, bob = await client(cluster, "user:ada"), await client(cluster, "user:bob")
    by_key = await ada.ok("checkout/start", "k", arguments=TEA)
    assert await ada.ok("checkout/start", "k", arguments={"order": {"sku": "tea", "count": 1}}) == by_key
    assert await ada.refused("checkout/start", "k", arguments={"order": {"sku": "rum"}}) == 422
    assert await bob.ok("checkout/start", "k", arguments=TEA) != by_key
    assert await bob.refused("checkout/start", arguments=TEA, **by_key) == 400
    for key in ("one", "another"):
        assert await ada.ok("checkout/start", key, arguments=TEA, id="a/7") == {"id": "a/7"}
    assert await bob.refused("checkout/start", arguments=TEA, id="a/7") == 422
    for wrong in ({"id": ""}, {"queue": "fast"}, {"arguments": {"order": {"sku": "tea", "free": True}}}):
        assert await ada.refused("checkout/start", "", **{"arguments": TEA, **wrong}) == 400
    assert principal().kind == "node"  # The requests ran in this task, and have left no caller behind.
    await asyncio.sleep(1)
    assert len(await checkout.find()) == 3


@on_cluster(app, needs_virtual_time=True)
async def test_an_update_is_answered_once_and_a_run_is_cancelled(cluster: Cluster) -> None:
    anybody = await client(cluster)
    run = await anybody.ok("waiter/start", arguments={})
    for _ in range(2):
        assert await anybody.ok("waiter/update/tip", "k", **run, value=3) == "thanks for 3"
    await asyncio.sleep(1)
    assert (await anybody.ok("waiter/status", **run))["waits_for"] == []
    assert await anybody.refused("waiter/signal/paid", **run, value=True) == 401
    await anybody.ok("waiter/cancel", **run)
    assert (await anybody.post("waiter/result", **run)).json()["code"] == "cancelled"


@on_cluster(app, needs_virtual_time=True)
async def test_only_listed_and_permitted_operations_are_reachable(cluster: Cluster) -> None:
    ada, clerk = await client(cluster, "user:ada"), await client(cluster, "service:clerk")
    stranger, other = await client(cluster), await client(cluster, "service:other")
    run = await ada.ok("checkout/start", arguments=TEA)
    assert await ada.refused("unnamed/start", arguments={}) == 404
    assert await ada.refused("checkout/signal/paid", **run, value=True) == 404
    assert await ada.refused("inner/start", arguments={}) == 403
    assert await ada.refused("checkout/start", arguments={"order": {"sku": "tea", "count": 10}}) == 403
    assert await clerk.refused("checkout/start", arguments=TEA) == 403
    for path in ("start", "signal/address", *OF_A_RUN):  # Before the body is read, which is wrong here.
        assert await stranger.refused(f"checkout/{path}") == 401
        assert await other.refused(f"checkout/{path}") == 403
    await asyncio.sleep(1)
    assert [each.id for each in await checkout.find()] == [run["id"]]
    assert not await inner.find()


@pytest.mark.nightly
@on_cluster(app)
async def test_a_run_is_reached_by_its_owner_and_by_managers(
    cluster: Cluster, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO", "coterie.audit")
    ada, bob = await client(cluster, "user:ada"), await client(cluster, "user:bob")
    clerk = await client(cluster, "service:clerk")
    of_the_app = {"id": (await checkout.start(Order("rum"))).id}
    for run in (await ada.ok("checkout/start", arguments=TEA), of_the_app):
        assert (await clerk.ok("checkout/status", **run))["ended"] is None
        assert [await bob.refused(f"checkout/{path}", **run) for path in OF_A_RUN] == [404] * 6
        assert await bob.refused("checkout/signal/address", **run, value="mine") == 404
        await clerk.ok("checkout/cancel", **run)
        assert await clerk.refused("checkout/result", **run) == 409
    assert [each.who for each in caplog.records if each.name == "coterie.audit"] == ["user:bob"]


@on_cluster(app)
async def test_a_start_uses_the_latest_version(cluster: Cluster) -> None:
    ada = await client(cluster, "user:ada")
    assert await ada.refused("note/follow", id="7") == 404
    assert await ada.ok("note/start", arguments={"text": "hello"}, id="7") == {"id": "7"}
    assert await ada.ok("note/result", id="7") == "hello"
    assert (await ada.ok("note/follow", id="7"))["id"] == "7"


@on_cluster(app, needs_virtual_time=True)
async def test_a_client_learns_only_of_declared_errors(cluster: Cluster) -> None:
    ada = await client(cluster, "user:ada")
    ada.web.headers["Coterie-Timeout"] = "300"
    answer = await ada.post("fail/result", **await ada.ok("fail/start", arguments={"declared": True}))
    assert (answer.status_code, answer.json()["code"], answer.json()["detail"]) == (409, "SoldOut", "no tea")
    run = await ada.ok("fail/start", arguments={"declared": False})
    answers = [await ada.post(f"fail/{path}", **run) for path in ("result", "status", "follow")]
    assert [each.status_code for each in answers] == [500, 200, 200]
    assert not any("hunter2" in each.text for each in answers)


@pytest.mark.parametrize(
    ("served", "message"),
    [
        ({"job": ()}, "there is no workflow or task 'job'"),
        ({"plain": ("ready",)}, "'ready' must name exactly one"),
        ({"plain": ("twice",)}, "'twice' must name exactly one"),
        ({"managed": ()}, "manage=MEMBERS"),
        ({"keyed": ()}, "need a key"),
    ],
)
async def test_a_workflow_that_cannot_be_served_keeps_the_node_from_starting(
    served: Any, message: str
) -> None:
    async def body() -> None: ...

    odd = App("odd")
    odd.use(ServiceBlock)
    odd.signal("twice", int), odd.query("twice", int)
    odd.workflow(name="plain")(body)
    restrict(odd, odd.workflow(name="managed")(body), manage=MEMBERS)
    odd.workflow(name="keyed", queue=odd.queue("fair", per_key=1))(body)
    with pytest.raises(InvalidConfiguration, match=message):
        await Node(odd, serving(served)).start()


@asynccontextmanager
async def on_loopback(workflows: dict[str, tuple[str, ...]]) -> AsyncIterator[tuple[Node, httpx.AsyncClient]]:
    node = Node(app, serving(workflows))
    await asyncio.create_task(node.start())
    try:
        async with httpx.AsyncClient(base_url=node.http_address, trust_env=False, timeout=None) as web:
            yield node, web
    finally:
        await node.close()


async def test_declaring_a_workflow_does_not_expose_it_over_http() -> None:
    async with on_loopback({}) as (_, web):
        answer = await web.post("/workflows/unnamed/start", json={"arguments": {}})
        assert answer.status_code == 404
        assert "[services.workflows]" in answer.json()["hint"]
        assert "workflows" not in (await web.get("/openapi.json")).text


async def test_the_openapi_document_has_the_workflow_types() -> None:
    async with on_loopback(SERVED) as (_, web):
        document = (await web.get("/openapi.json")).json()
        assert "/workflows/note/start" in (await web.get("/", headers={"Accept": "text/html"})).text
    validate(document)

    def types(path: str) -> tuple[Any, Any]:
        operation = document["paths"][f"/workflows/{path}"]["post"]
        assert operation["operationId"] == f"workflows.{path.replace('/', '.')}"
        [answer, *_] = operation["responses"]["200"]["content"].values()
        body = operation["requestBody"]["content"]["application/json"]["schema"]
        return body["properties"], answer.get("x-item-schema", answer["schema"])

    text, schemas = {"type": "string"}, document["components"]["schemas"]
    arguments = schemas[types("checkout/start")[0]["arguments"]["$ref"].rpartition("/")[2]]
    assert arguments["properties"]["order"] == {"$ref": "#/components/schemas/Order"}
    assert types("checkout/result") == types("note/result") == ({"id": text}, text)
    assert types("waiter/update/tip") == ({"id": text, "value": {"type": "integer"}}, text)
    assert types("checkout/follow/progress")[1] == {"type": "array", "items": text}
    assert not any("paid" in path or "unnamed" in path for path in document["paths"])


async def test_a_draining_node_tells_a_follower_to_reconnect() -> None:
    async with on_loopback(SERVED) as (node, web):
        run = await Client(web).ok("waiter/start", arguments={})
        events = {"Accept": "text/event-stream"}
        async with web.stream("POST", "/workflows/waiter/follow", json=run, headers=events) as stream:
            lines = stream.aiter_lines()
            assert (await anext(lines)).startswith('data: {"id"')
            assert await node.drain(3600) == 0
            assert "event: error" in [line async for line in lines]
