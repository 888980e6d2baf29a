"""`/topics/NAME` of real nodes: both protocols, on the gateway's own server and mounted in uvicorn."""

from __future__ import annotations

import asyncio
import json
import socket
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from typing import Any
from urllib.parse import urlencode

import httpx
import pytest
import uvicorn
from starlette.applications import Starlette
from starlette.routing import Mount
from websockets.asyncio.client import connect
from websockets.exceptions import ConnectionClosedError, InvalidStatus

from coterie import App
from coterie.errors import InvalidConfiguration
from coterie.gateway import Gateway, GatewayConfig, HttpServer, create_asgi
from coterie.ports.log import Record
from coterie.testing import Cluster

pytestmark = pytest.mark.exhaustive

TOKEN = "the-token-of-the-gateway"
LOGIN = {"Authorization": f"Bearer {TOKEN}"}

app = App("news")
posts = app.topic("posts", str, key=lambda post: post[0], partitions=3)
drafts = app.topic("drafts", str, partitions=1)

Messages = AsyncIterator[dict[str, Any]]
both = pytest.mark.parametrize("protocol", ["sse", "ws"])
everywhere = pytest.mark.parametrize("mounted", [False, True], ids=["own", "uvicorn"])


class Refused(Exception):
    """The status of a response that is no stream."""


class Site:
    """A node with a gateway, and clients of it."""

    gateway: Gateway
    server: HttpServer
    address: str

    def __init__(self, protocol: str, stack: AsyncExitStack, http: httpx.AsyncClient) -> None:
        self.protocol, self.stack, self.http = protocol, stack, http

    async def follow(self, topic: str = "posts", headers: Any = None, **query: str) -> Any:
        """Connect, and return the messages in the form that a WebSocket has."""
        url = f"{self.address}/topics/{topic}?{urlencode(query)}"
        if self.protocol == "ws":
            try:
                self.socket = await connect(
                    f"ws://{url}", additional_headers=headers, proxy=None, compression=None
                )
            except InvalidStatus as error:
                raise Refused(error.response.status_code) from None
            self.stack.callback(self.socket.transport.abort)
            return frames(self.socket)
        self.response = await self.stack.enter_async_context(
            self.http.stream("GET", f"http://{url}", headers=headers)
        )
        if self.response.status_code != 200:
            raise Refused(self.response.status_code)
        return server_sent(self.response)

    async def refuses(self, status: int, *arguments: Any, **options: Any) -> None:
        with pytest.raises(Refused, match=str(status)):
            await self.follow(*arguments, **options)

    async def ticket(self, query: str = "", headers: Any = LOGIN, **body: Any) -> Any:
        url = f"http://{self.address}/topics/posts/tickets{query}"
        response = await self.http.post(url, json=body, headers=headers)
        return response.json().get("ticket", response.status_code)


async def frames(websocket: Any) -> Messages:
    with suppress(ConnectionClosedError):
        async for text in websocket:
            yield json.loads(text)


async def server_sent(response: httpx.Response) -> Messages:
    fields: dict[str, str] = {}
    async for line in response.aiter_lines():
        name, _, fields[name] = line.partition(": ")
        if not line and "data" in fields:
            data = json.loads(fields.pop("data"))
            rest = {"problem": data} if fields["event"] == "error" else data | {"id": fields["id"]}
            yield rest | {"type": fields["event"]}


@asynccontextmanager
async def served(protocol: str, mounted: bool = False, **options: Any) -> AsyncIterator[Site]:
    config = GatewayConfig(**{"address": "127.0.0.1:0", "topics": ("posts",), "heartbeat_s": 600, **options})
    async with Cluster(app, nodes=1, lease_s=60) as cluster, AsyncExitStack() as stack:
        node = cluster.nodes[0]
        http = await stack.enter_async_context(httpx.AsyncClient(timeout=None, verify=False))
        site = Site(protocol, stack, http)
        if mounted:
            site.gateway = create_asgi(node, config)
            outer = Starlette(routes=[Mount("/live", site.gateway)])
            server = uvicorn.Server(uvicorn.Config(outer, ws="websockets-sansio", log_config=None))
            listening = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
            site.address = f"127.0.0.1:{listening.getsockname()[1]}/live"
            serving = asyncio.create_task(server.serve([listening]))
            stack.push_async_callback(lambda: serving)
            stack.callback(setattr, server, "should_exit", True)
        else:
            site.server = HttpServer(node, config, clock=node.clock)
            await site.server.start()
            stack.push_async_callback(site.server.close)
            site.gateway, site.address = site.server.gateway, site.server.address
        yield site


async def take(messages: Messages, count: int) -> list[dict[str, Any]]:
    """Return the next messages that are no heartbeats."""
    found: list[dict[str, Any]] = []
    while len(found) < count:
        if (message := await anext(messages))["type"] != "heartbeat":
            found.append(message)
    return found


async def values(messages: Messages, count: int) -> list[str]:
    return [each.get("value", each["type"]) for each in await take(messages, count)]


async def until(condition: Callable[[], object]) -> None:
    while not condition():
        await asyncio.sleep(0.01)


async def append(*records: Record) -> None:
    await posts.binding().log.append(posts.binding().name, 0, records)


def record(post: str, **headers: str) -> Record:
    return Record(posts.codec.encode(post), "", tuple(headers.items()))


@both
@everywhere
async def test_a_client_that_resumes_gets_each_event_once_in_order(protocol: str, mounted: bool) -> None:
    async with served(protocol, mounted) as site:
        await posts.publish("a post from before")
        got = [await anext(await site.follow())]
        published = [f"{key} {number}\n\ndata: ü" for number in range(150) for key in "abcdg"]
        await posts.publish_many(published)  # More than a node caches.
        for count in (1, 49, 300, 400):
            last = got[-1]["id"]
            resume = {"headers": {"Last-Event-ID": last}} if protocol == "sse" else {"last_event_id": last}
            messages = await site.follow(start="earliest", **resume)
            got += await take(messages, count)
        for key in "abcdg":
            assert [m["value"] for m in got[1:] if m["key"] == key] == [p for p in published if p[0] == key]
        await posts.publish("a live post")
        assert await values(messages, 1) == ["a live post"]
    assert not site.gateway.topics.open


async def test_duplicates_and_replays_stay_hidden() -> None:
    async with served("sse") as site:
        once = record("once", number="1")
        await append(once, once, record("for one group", number="2", only="mail"), record("next"))
        (first,) = await take(await site.follow(start="earliest"), 1)
        assert await values(await site.follow(last_event_id=first["id"]), 1) == ["next"]


async def test_a_client_is_told_what_it_misses() -> None:
    async with served("sse") as site:
        await append(record("deleted"), record("kept"), Record(b"\xc1"), record("last"))
        await posts.binding().log.trim(posts.binding().name, 0, 1)
        assert await values(await site.follow(last_event_id="0.0.0"), 4) == ["gap", "kept", "gap", "last"]
        ahead = await site.follow(last_event_id="99.0.0")
        assert "restored" in (await take(ahead, 1))[0]["reason"]
        await append(record("new"))
        assert await values(ahead, 1) == ["new"]


@both
@everywhere
async def test_only_named_topics_and_origins_are_served(protocol: str, mounted: bool) -> None:
    async with served(protocol, mounted, topic_origins=("https://shop.example",)) as site:
        await site.refuses(404, "drafts")
        await site.refuses(404, "posts-dead")
        for origin in ("https://evil.example", "https://shop.example.evil.example", "null"):
            await site.refuses(403, headers={"Origin": origin})
        for query in ({"start": "soon"}, {"last_event_id": "1.2"}, {"last_event_id": "1.2.x"}, {"kei": "a"}):
            await site.refuses(400, **query)
        await site.follow(headers={"Origin": f"http://{site.address.partition('/')[0]}"})
        await site.follow(headers={"Origin": "https://shop.example"})
        if protocol == "sse":
            assert site.response.headers["access-control-allow-origin"] == "https://shop.example"


@pytest.mark.parametrize("options", [{"topics": ("post",)}, {"topic_origins": ("https://shop.example/",)}])
async def test_mistakes_in_the_configuration_stop_the_start(options: dict[str, Any]) -> None:
    with pytest.raises(InvalidConfiguration, match=next(iter(options))):
        async with served("sse", **options):
            pass


@both
async def test_a_ticket_opens_one_key_of_one_topic_for_a_while(protocol: str) -> None:
    async with served(protocol, token=TOKEN, topics=("posts", "drafts")) as site:
        await posts.publish_many(["b1", "c1", "d1", "g1", "a1", "a2"])
        ticket = await site.ticket(key="a")
        assert await values(await site.follow(ticket=ticket, start="earliest"), 2) == ["a1", "a2"]
        await site.follow(headers=LOGIN)
        await site.refuses(401)
        await site.refuses(401, "unknown")
        await site.refuses(401, "drafts", ticket=ticket)
        await site.refuses(403, ticket=ticket, key="b")
        await site.refuses(403, ticket=ticket, headers={"Origin": "https://evil.example"})
        for bad in ("", "ü", TOKEN, "ct_" + "0" * 64, ticket[:-1], ticket + "0"):
            await site.refuses(401, ticket=bad)
        assert await site.ticket(f"?ticket={ticket}", headers={}) == 401
        assert await site.ticket("?key=a") == await site.ticket(kei="a") == await site.ticket(key=None) == 400
        site.gateway.topics._time = lambda: 0.0
        short = await site.ticket(ttl_s=0.05)
        assert {each["type"] async for each in await site.follow(ticket=short)} <= {"heartbeat"}
        site.gateway.topics._time = lambda: 1.0
        await site.refuses(401, ticket=short)


@both
async def test_clients_are_limited_and_share_their_reads(protocol: str, monkeypatch: Any) -> None:
    async with served(protocol, max_topic_streams=5, max_requests=1) as site:
        clients = [await site.follow() for _ in range(5)]
        for each in clients:
            await anext(each)
        (refusal,) = [each async for each in await site.follow()]
        assert "the limit" in refusal["problem"]["detail"]
        assert (await site.http.get(f"http://{site.address}/healthz")).status_code == 200
        log, reads = posts.binding().log, []
        read = log.read
        monkeypatch.setattr(
            log, "read", lambda *where, limit: reads.append(limit) or read(*where, limit=limit)
        )
        await posts.publish("a")
        assert [await values(each, 1) for each in clients] == [["a"]] * 5
        assert sum(limit > 1 for limit in reads) == 1  # Retention reads single records.


@both
@everywhere
async def test_a_client_that_reads_nothing_is_dropped(protocol: str, mounted: bool) -> None:
    async with served(protocol, mounted, stall_timeout_s=0.1) as site:
        messages = await site.follow()
        await anext(messages)
        for _ in range(500):
            await posts.publish("x" * 64_000)
        await until(lambda: not site.gateway.topics.open)


@both
async def test_a_drain_ends_streams_in_order(protocol: str) -> None:
    async with served(protocol, heartbeat_s=0.01, linger_s=0) as site:
        messages = await site.follow()
        assert [(await anext(messages))["type"] for _ in range(3)] == ["heartbeat"] * 3
        assert await site.server.drain(3600) == 0
        assert "shutting down" in [each async for each in messages][-1]["problem"]["detail"]
        assert protocol == "sse" or site.socket.close_code == 1013


async def test_server_sent_events_cannot_keep_another_server_from_shutting_down() -> None:
    async with served("sse", mounted=True, heartbeat_s=0.05) as site:
        assert {each["type"] async for each in await site.follow()} <= {"heartbeat"}


async def test_a_websocket_answers_pings_ignores_messages_and_refuses_garbage() -> None:
    async with served("ws") as site:
        await site.follow()
        await site.socket.send("x" * 200_000)
        await (await site.socket.ping())
        await site.socket.close()
        assert site.socket.close_code == 1000
        await site.follow()
        site.socket.transport.write(b"GET /healthz HTTP/1.1\r\n\r\n")
        await site.socket.wait_closed()
        assert site.socket.close_code == 1002
        await until(lambda: not site.gateway.topics.open)
        keyless = {"Upgrade": "websocket", "Connection": "upgrade"}
        assert (
            await site.http.get(f"http://{site.address}/topics/posts", headers=keyless)
        ).status_code == 400


async def test_the_client_of_a_topic_fills_neither_memory_nor_the_log(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async with served("ws") as site:
        await site.follow(headers={"Sec-WebSocket-Protocol": "chosen-by-a-stranger"})
        with suppress(ConnectionClosedError):
            await site.socket.send("x" * 300_000)
        await site.socket.wait_closed()
        await until(lambda: not site.gateway.topics.open)
    assert not [each for each in caplog.records if each.name.startswith("aiohttp")]
