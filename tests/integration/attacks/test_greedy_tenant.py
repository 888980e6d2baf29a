"""A tenant with a valid API key reaches for the data and the capacity of the others."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, suppress
from pathlib import Path

import httpx
import pytest
from guarded_shop import bearer

from coterie import App, Transaction, step
from coterie.access import Principal, Quota, Role, acting_as, as_tenant
from coterie.errors import NotFound, PermissionDenied, RateLimited, TooLarge
from coterie.kernel.reading import read_all
from coterie.node import Node, NodeConfig
from coterie.security.api_keys import ApiKeys
from coterie.testing import Cluster

pytestmark = pytest.mark.exhaustive

app = App("saas")
CUSTOMER = app.grant(Role("customer"), to=["service:*"])
app.tenants(Quota(in_flight=2, stored_bytes=10_000), flooder=Quota(calls_per_s=0.0001, burst=5))
files = app.map("files", str, per_tenant=True, write=CUSTOMER)
edits = app.topic("edits", str, partitions=1, per_tenant=True, subscribe=CUSTOMER)
held: list[asyncio.Event] = []


@app.service(allow=CUSTOMER, limit=4)
class Drive:
    async def put(self, key: str, text: str) -> None:
        await files.put(key, text)

    async def all(self) -> dict[str, str]:
        return {item.key: item.value async for item in files.scan()}

    async def hold(self) -> None:
        held.append(asyncio.Event())
        await held[-1].wait()


@app.transactional
async def save(txn: Transaction, text: str) -> None:
    txn.put(files, "saved", text)
    txn.publish(edits, text)


@app.workflow(allow=CUSTOMER)
async def upload(text: str) -> None:
    await step(save, text)


@edits.subscribe(group="indexing", start="earliest")
async def index(text: str, txn: Transaction) -> None:
    txn.put(files, "index", await txn.get(files, "index", "") + text)


class Site:
    """Two nodes, and a client that has a key of any tenant."""

    def __init__(self, nodes: list[Node], web: httpx.AsyncClient) -> None:
        self.nodes, self.web = nodes, web

    async def key(self, tenant: str) -> dict[str, str]:
        return bearer(await ApiKeys(self.nodes[0].runtime).create(Principal("service", "x", tenant), 3600))

    async def call(self, tenant: str, method: str, node: int = 0, **arguments: str) -> httpx.Response:
        url = f"{self.nodes[node].http_address}/Drive/{method}"
        return await self.web.post(url, json=arguments, headers=await self.key(tenant))


@pytest.fixture
async def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Site]:
    monkeypatch.setattr("coterie.security.tenant_block.PAUSE_S", 0.01)
    gateway = {"api_keys": True, "topics": ["edits"]}
    config = NodeConfig(data=str(tmp_path), http="127.0.0.1:0", lease_s=60, gateway=gateway)
    nodes = [Node(app, config) for _ in range(2)]
    async with AsyncExitStack() as stack, httpx.AsyncClient(trust_env=False, timeout=60, verify=False) as web:
        for node in nodes:
            await asyncio.create_task(node.start())
            stack.push_async_callback(node.close)
        yield Site(nodes, web)


async def test_guessing_keys_reaches_nothing(site: Site) -> None:
    await site.call("acme", "put", key="x/plan", text="ours")
    for evil in ("evil", "acm", "acme/x"):
        assert (await site.call(evil, "all")).json() == {}
        for key in ("plan", "x/plan", "../acme/x/plan"):
            await site.call(evil, "put", key=key, text="theirs")
    assert (await site.call("acme", "all", 1)).json() == {"x/plan": "ours"}
    assert (await site.call("", "all")).status_code == 403


async def test_a_tenant_follows_only_its_own_events(site: Site) -> None:
    async with app.connect(config=site.nodes[0].config):
        for tenant, text, id_ in (("acme", "secret", "1"), ("evil", "first", "1"), ("evil", "second", "2")):
            with as_tenant(tenant):
                await edits.publish(text, id=id_)
    url, key = f"{site.nodes[0].http_address}/topics/edits", await site.key("evil")
    ticket = (await site.web.post(f"{url}/tickets", headers=key)).json()["ticket"]
    for query, headers in (("", key), (f"&ticket={ticket}", {})):
        async with site.web.stream("GET", f"{url}?start=earliest{query}", headers=headers) as response:
            assert '"first"' in await anext(line async for line in response.aiter_lines() if "value" in line)
    assert (await site.web.get(url, headers=await site.key(""))).status_code == 403


async def test_a_flood_is_limited_across_nodes(site: Site) -> None:
    replies = [await site.call("flooder", "all", number % 2) for number in range(16)]
    assert Counter(each.status_code for each in replies) == {200: 5, 429: 11}
    assert "retry-after" in replies[-1].headers
    assert (await site.call("acme", "all")).status_code == 200


async def test_slow_calls_leave_room_for_others(site: Site) -> None:
    calls = [asyncio.create_task(site.call("evil", "hold")) for _ in range(4)]
    while len(held) + sum(call.done() for call in calls) < 4:
        await asyncio.sleep(0.01)
    other = await site.call("acme", "all")
    while held:
        held.pop().set()
    replies = await asyncio.gather(*calls)
    assert other.status_code == 200
    assert sorted(each.status_code for each in replies) == [200, 200, 429, 429]
    assert (await site.call("evil", "all")).status_code == 200


async def test_withheld_bodies_count_as_calls(site: Site) -> None:
    key, port = (await site.key("evil"))["Authorization"], httpx.URL(site.nodes[0].http_address).port
    head = f"Host: localhost\r\nAuthorization: {key}\r\nContent-Length: 2\r\nExpect: 100-continue\r\n\r\n"
    statuses = []
    async with AsyncExitStack() as stack:
        for path in ("/Drive/all", "/topics/edits/tickets") * 2:
            reader, writer = await asyncio.open_connection("127.0.0.1", port)
            stack.callback(writer.close)
            writer.write(f"POST {path} HTTP/1.1\r\n{head}".encode())
            statuses.append(int((await reader.readline()).split()[1]))
        assert statuses == [100, 100, 429, 429]
        assert (await site.call("acme", "all")).status_code == 200


async def test_tickets_count_as_stored_bytes(site: Site) -> None:
    async def ask(key: dict[str, str], node: int = 0) -> int:
        url = f"{site.nodes[node].http_address}/topics/edits/tickets"
        while (status := (await site.web.post(url, json={"key": "k" * 200}, headers=key)).status_code) == 429:
            await asyncio.sleep(0.01)
        return status

    evil = await site.key("evil")
    statuses = [await ask(evil) for _ in range(30)]
    assert set(statuses) == {200, 413}
    stored = await read_all(site.nodes[0].runtime.ports.store, "saas/credential/ct/")
    assert 9000 < sum(len(each.key) + len(each.value) for each in stored) < 11_000
    assert [await ask(evil, node=1) for _ in range(30)][-1] == 413
    assert await ask(await site.key("acme")) == 200


async def test_a_tenant_cannot_fill_the_disk(site: Site) -> None:
    async def put(key: str) -> None:
        while True:
            with suppress(RateLimited):
                await files.put(key, "x" * 1000)
                return
            await asyncio.sleep(0.01)

    async with app.connect(config=site.nodes[0].config) as connection:
        with as_tenant("evil"), suppress(TooLarge):
            for number in range(30):
                await put(str(number))
        assert 9 <= len(await read_all(connection.runtime.ports.store, "saas/map/files/evil/")) <= 10
        with as_tenant("acme"):
            for _ in range(15):
                await put("the same")
        with as_tenant("evil"):
            for number in range(5):
                await files.delete(str(number))
            while await files.get("new") is None:
                with suppress(TooLarge):
                    await put("new")
                await asyncio.sleep(0.01)


async def test_a_flood_is_logged_once_by_each_node(site: Site, caplog: pytest.LogCaptureFixture) -> None:
    await test_a_flood_is_limited_across_nodes(site)
    assert caplog.text.count("has reached its quota") == 2


async def test_the_tenant_follows_work_through_workflows_and_handlers() -> None:
    async with Cluster(app, nodes=1, lease_s=60):
        for tenant in ("acme", "a/b"):
            with as_tenant(tenant):
                await upload(tenant)
                async for change in files.watch("index"):
                    assert (change.key, change.value, await files.get("saved")) == ("index", tenant, tenant)
                    break
                async for event in edits.read(start="earliest"):
                    assert event.value == tenant
                    break
        with acting_as(Principal("service", "x", "acme")):
            run = await upload.start("theirs")
        with as_tenant("acme"):
            await run.result()
        with as_tenant("evil"), pytest.raises(NotFound):
            await run.result()
        for without_tenant in (files.get("index"), edits.publish("x"), anext(edits.read()), save("x")):
            with pytest.raises(PermissionDenied, match="belongs to none"):
                await without_tenant
