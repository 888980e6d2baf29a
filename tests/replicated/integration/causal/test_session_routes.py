"""A session's context arrives wherever its work continues."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import aclosing
from typing import Any

import httpx
import pytest
from causal_sample import (
    Notes,
    Rejected,
    announce,
    app,
    at,
    caller,
    clerks,
    client,
    go,
    news,
    ports_for,
    protects,
    relay,
    token,
    tokens,
    write,
)

from coterie import App, services
from coterie._core.gateway import GatewayConfig, create_asgi
from coterie._core.node import Node, NodeConfig
from coterie._core.work.workflows import Runs
from coterie.events import Topic
from coterie.replicated import CausalMap, Register
from coterie.services import idempotency_key, service
from coterie.testing import Cluster


async def failing(key: str) -> None:
    with pytest.raises(Rejected, match=key):
        await client.fail(key)


async def first_item(key: str) -> None:
    stream: Any = client.stream(key, "first")
    async with aclosing(stream):
        assert await anext(stream) == 1


async def whole_stream(key: str) -> None:
    assert [each async for each in client.stream(key, "last")] == [1]


async def failing_stream(key: str) -> None:
    with pytest.raises(Rejected):
        _ = [each async for each in client.stream(key, "error")]


async def replayed(key: str) -> None:
    with idempotency_key("same"):
        async with app.session(""):
            await client.once(key)
        await client.once(key)


async def message(key: str) -> None:
    with idempotency_key("same"):  # The second one gets the recorded reply.
        async with app.session(""):
            await clerks.for_key("a").write(key)
        await clerks.for_key("a").write(key)


async def concurrent(key: str) -> None:
    await asyncio.gather(client.write(key), client.token(), client.token())


async def workflow(key: str) -> None:
    run = await relay.start(key)
    await run.signal(go, True)
    await run.result()


@pytest.mark.parametrize("remote", [False, True])
@pytest.mark.parametrize(
    "route",
    [
        write,
        client.write,
        failing,
        first_item,
        whole_stream,
        failing_stream,
        replayed,
        message,
        concurrent,
        workflow,
    ],
)
async def test_a_write_comes_back_to_the_session_that_caused_it(
    lagging: Cluster, route: Callable[[str], Awaitable[None]], remote: bool
) -> None:
    async with caller(lagging) if remote or route is message else at(lagging.nodes[0]):
        await route("key")
        assert await protects(lagging, await token())
        assert await protects(lagging, await client.token())
    assert not await protects(lagging, "")


async def handled(key: str) -> str:
    while (seen := await tokens.get(key)) is None:
        await asyncio.sleep(0.01)
    return seen


@pytest.mark.slow
@pytest.mark.parametrize("publish", [news.publish, announce, lambda key: news.publish_many([key])])
async def test_handlers_and_readers_continue_the_session_of_the_publisher(
    lagging: Cluster, publish: Callable[[str], Awaitable[None]]
) -> None:
    async with at(lagging.nodes[0]):
        await write("key")
        await publish("key")
        assert await protects(lagging, await handled("key"))
    events: Any = news.read(start="earliest")
    async with at(lagging.nodes[1]) as reader, aclosing(events):
        assert "coterie-seen" not in (await anext(events)).headers
    assert await protects(lagging, reader.seen)


async def test_reminders_and_timers_continue_the_session_that_set_them(split: Cluster) -> None:
    async with caller(split):
        await write("key")
        await clerks.for_key("a").later()
        assert await protects(split, await handled("reminder"))
        assert await protects(split, await handled("timer"))


async def test_a_token_without_a_valid_signature_never_reaches_a_handler(lagging: Cluster) -> None:
    async with at(lagging.nodes[0]) as session:
        await write("key")
    forged = session.seen.partition(".")[0] + ".forged"
    async with caller(lagging):
        for name, seen in (("signed", session.seen), ("forged", forged)):
            async with app.session(seen):
                assert await protects(lagging, await client.token())
                await client.publish(name)
        await news.publish("header", headers={"coterie-seen": forged.partition(".")[0]})
        assert await protects(lagging, await handled("signed"))
        assert await handled("forged") == await handled("header") == ""


@pytest.mark.parametrize("writer", ["starter", "step", "signaller"])
async def test_a_run_keeps_its_session_in_the_store(lagging: Cluster, writer: str) -> None:
    async with at(lagging.nodes[0]):
        if writer == "starter":
            await write("key")
        run = await relay.start("key" if writer == "step" else "")
        while not (await lagging.nodes[0].call.bindings[Runs].read(run.path)).signals:
            await asyncio.sleep(0.01)
    async with at(lagging.nodes[0]):
        if writer == "signaller":
            await write("key")
        await run.signal(go, True)
        assert await protects(lagging, await run.result())


async def test_a_node_without_causal_maps_passes_the_session_on(split: Cluster) -> None:
    front, outside = App("notes"), App("notes")
    back = services.client(front, Notes)

    @service(front)
    class Front:
        async def write(self, key: str) -> None:
            await back.write(key)

    entrance = services.client(outside, Front)
    config = NodeConfig(name="front", listen="memory:0", http="off")
    node = Node(front, config, ports=ports_for(split, "front"))
    await node.start()
    async with caller(split, outside):
        async with outside.session() as session:
            await entrance.write("key")
        await entrance.write("without a session")
    await node.close()
    assert await protects(split, session.seen)


@pytest.fixture
async def browser(split: Cluster) -> AsyncIterator[httpx.AsyncClient]:
    """A client behind a load balancer. The header `node` chooses the node."""
    gateways = [create_asgi(node, runtime=node.runtime) for node in split.nodes]

    async def balance(scope: Any, receive: Any, send: Any) -> None:
        await gateways[int(dict(scope["headers"]).get(b"node", 0))](scope, receive, send)

    async with httpx.AsyncClient(transport=httpx.ASGITransport(balance), base_url="http://127.0.0.1") as http:
        yield http


@pytest.mark.parametrize("method", ["write", "fail"])
async def test_the_cookie_carries_a_browser(split: Cluster, browser: httpx.AsyncClient, method: str) -> None:
    written = await browser.post(f"/Notes/{method}", json={"key": "key"})
    assert await protects(split, written.headers["coterie-seen"])
    refused = await browser.post("/Notes/read", json={"key": "key"}, headers={"node": "1"})
    assert (refused.status_code, refused.json()["code"]) == (503, "not_here_yet")
    assert "retry-after" in refused.headers
    stale = await browser.post(
        "/Notes/read", json={"key": "key"}, headers={"node": "1", "coterie-stale": "true"}
    )
    assert stale.json() is None
    assert await protects(split, browser.cookies["coterie-seen-notes"])
    fresh = await browser.post("/Notes/read", json={"key": "key"}, headers={"node": "1", "coterie-seen": ""})
    assert fresh.json() is None


@pytest.mark.parametrize("bad", ["nonsense!", "AAAA", "gQEA", "g" * 5000, "cookies"])
async def test_a_malformed_header_is_refused_and_a_malformed_cookie_replaced(
    browser: httpx.AsyncClient, bad: str
) -> None:
    refused = await browser.post("/Notes/read", json={"key": "hello"}, headers={"coterie-seen": bad})
    assert refused.status_code == 400
    assert "not the token of a session" in refused.text
    read = await browser.post(
        "/Notes/read", json={"key": "hello"}, headers={"cookie": f"coterie-seen-notes={bad}"}
    )
    assert read.json() == "both"
    assert read.cookies["coterie-seen-notes"] == read.headers["coterie-seen"]


async def test_a_client_can_merge_tokens(split: Cluster, browser: httpx.AsyncClient) -> None:
    async def merged(*values: str) -> httpx.Response:
        return await browser.post("/Notes/token", headers=[("coterie-seen", each) for each in values])

    old = (await browser.post("/Notes/read", json={"key": "hello"})).headers["coterie-seen"]
    new = (await browser.post("/Notes/write", json={"key": "key"})).headers["coterie-seen"]
    for values in ([f"cookie, {old}"], [f"{new},{old}"], [new, old]):
        assert await protects(split, (await merged(*values)).json())
    assert not await protects(split, (await merged(old)).json())
    assert (await merged(*[old] * 17)).status_code == 400


def http_client(node: Node, config: GatewayConfig | None = None, **options: Any) -> httpx.AsyncClient:
    transport = httpx.ASGITransport(create_asgi(node, config, runtime=node.runtime))
    return httpx.AsyncClient(transport=transport, base_url="http://127.0.0.1:8001", **options)


async def test_another_app_on_the_same_host_leaves_the_cookie_alone(
    split: Cluster, browser: httpx.AsyncClient
) -> None:
    other = App("other")
    pages = CausalMap(other, "pages", Register[str])

    @service(other)
    class Pages:
        async def write(self) -> None:
            await pages.put("home", "text")

    await browser.post("/Notes/write", json={"key": "key"})
    async with (
        Cluster(other, nodes=1) as beside,
        http_client(beside.nodes[0], cookies=browser.cookies.jar) as tab,
    ):
        (await tab.post("/Pages/write")).raise_for_status()
    assert await protects(split, (await browser.post("/Notes/token")).json())


async def test_forward_sessions_gives_a_front_end_sessions_of_its_own(lagging: Cluster) -> None:
    front = App("notes")
    front.forward_sessions()
    back, events = services.client(front, Notes), Topic(front, "news", str, partitions=1)

    @service(front)
    class Front:
        async def write(self) -> None:
            await back.write("key")

        async def publish(self) -> None:
            await events.publish("key")

    node = Node(
        front, NodeConfig(name="front", listen="memory:0", http="off"), ports=ports_for(lagging, "front")
    )
    await node.start()
    async with http_client(node) as http:
        seen = (await http.post("/Front/write")).headers["coterie-seen"]
        (await http.post("/Front/publish")).raise_for_status()
    await node.close()
    async with at(lagging.nodes[0]):
        assert await protects(lagging, seen)
        assert await protects(lagging, await handled("key"))


async def test_each_run_of_a_job_has_a_new_session() -> None:
    clock, runs = App("clock"), asyncio.Queue[tuple[str, str]]()
    ticks = clock.map("ticks", Register[str], consistency="causal")

    @clock.every(0.1)
    async def tick() -> None:
        before = await token()
        await ticks.put("last", "now")
        runs.put_nowait((before, await token()))

    async with Cluster(clock, nodes=1):
        for before, after in (await runs.get(), await runs.get()):
            assert before == "" != after


async def test_the_middleware_gives_each_request_its_own_session() -> None:
    async def endpoint(scope: Any, _receive: Any, send: Any) -> None:
        if scope["method"] == "POST":
            await write("key")
        await send({"type": "http.response.start", "status": 200})
        await send({"type": "http.response.body", "body": (await token()).encode()})

    transport = httpx.ASGITransport(app.asgi().middleware(endpoint))
    async with (
        Cluster(app, nodes=1),
        httpx.AsyncClient(transport=transport, base_url="http://127.0.0.1") as http,
    ):
        seen = (await http.post("/")).headers["coterie-seen"]
        assert (await http.get("/")).text == seen != ""
        http.cookies.clear()
        assert (await http.get("/")).text == ""
