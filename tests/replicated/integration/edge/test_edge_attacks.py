"""An edge with a valid key, and any code it likes, harms nothing outside its own prefix."""

import asyncio
import itertools
import zlib
from contextlib import AbstractAsyncContextManager, AsyncExitStack, suppress
from typing import Any, NamedTuple
from unittest.mock import patch

import httpx
import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer
from edge_kit import Halls, add, counts, on, stock, tags, totals, until
from msgspec.msgpack import encode
from websockets.asyncio.client import connect
from websockets.exceptions import ConnectionClosed, InvalidStatus

from coterie import CoterieError
from coterie._core.concurrency.background import cancel_and_wait
from coterie._core.engines.common.calls import CallRequest, Datagram
from coterie._core.ports.context import Metadata, Principal
from coterie._core.ports.store import Page
from coterie._core.ports.wire import Failure
from coterie._core.system import SystemEntropy
from coterie._ops.doctor.doctor import doctor
from coterie._ops.http.api_keys import ApiKeys
from coterie.errors import Overloaded, PermissionDenied, TooLarge, Unavailable
from coterie.peers.tcp.links import TcpLinks
from coterie.replicated import EdgeSettings, edge_of
from coterie.replicated.edge.centre import block as centre_block
from coterie.replicated.edge.centre import checks, quotas, relay, session
from coterie.replicated.edge.centre.block import CentreBlock
from coterie.replicated.edge.centre.session import EdgeSession
from coterie.replicated.edge.device.connection import CentreConnection
from coterie.replicated.edge.device.connection import connect as connect_as_edge
from coterie.replicated.edge.device.websocket import dial
from coterie.replicated.edge.settings import edge_directory
from coterie.replicated.edge.shared.protocol import (
    FIRST_WRITER,
    SYNC,
    EdgeHello,
    Fetch,
    Read,
    Scan,
    StrongWrite,
    SubscribedMap,
    SyncReply,
    SyncRequest,
    Traffic,
)
from coterie.replicated.merged.state.patches import Patch

pytestmark = pytest.mark.ci

MINE, VICTIM = FIRST_WRITER + 1, FIRST_WRITER + 2


def raw(c: Halls, token: str, index: int = 0) -> AbstractAsyncContextManager[CentreConnection]:
    config, links = EdgeSettings(edge_token=token), TcpLinks(SystemEntropy())
    return connect_as_edge(links, config, c.url(index), Traffic(), asyncio.Event())


def bearer(c: Halls) -> dict[str, str]:
    return {"authorization": f"Bearer {c.token}"}


class Invoke(NamedTuple):
    target: str
    body: bytes
    metadata: Metadata | None = None

    async def send(self, connection: CentreConnection) -> bytes:
        return await connection._channel.request(self.target, self.body, timeout_s=60, metadata=self.metadata)


def hello(name: str = "counts", prefix: str = "eve/", kind: Any = None) -> EdgeHello:
    return EdgeHello("halls", "eve", {name: SubscribedMap([prefix], kind or {}, [], (0, 0))})


def upload(
    key: str = "eve/1",
    writer: int = MINE,
    content: bytes = encode((1, 5)),
    spans: Any = None,
    path: bytes = b"c",
) -> SyncRequest:
    return SyncRequest("counts", spans or {writer: (0, 1)}, [Patch(key, [(path, writer, 1, content)], [])])


ATTACKS: dict[str, tuple[list[Any], str]] = {
    "read another prefix": ([hello(prefix="bob/")], "may not read"),
    "read a map without a rule": ([hello("unruled")], "only the app itself"),
    "read a map that is not served": ([hello("hidden")], "does not serve"),
    "declare another type": ([hello(kind={"": "Flag"})], "is Counter in the centre"),
    "skip the hello": ([upload()], "hello first"),
    "write outside the subscription": ([hello(), upload("bob/1")], "does not subscribe"),
    "remove what it may only read": (
        [hello("tags", ""), SyncRequest("tags", {}, [Patch("bob/1", [], [(b"a", 1, 1)])])],
        "may not write",
    ),
    "raise the number of a node": ([hello(), SyncRequest("counts", {5: (0, 10**9)})], "malformed"),
    "raise the number of another edge": (
        [hello(), SyncRequest("counts", {VICTIM: (0, 10**9)})],
        "another principal",
    ),
    "forge a dot": ([hello(), upload(writer=VICTIM, spans={MINE: (0, 1)})], "has not written"),
    "leave a gap": ([hello(), SyncRequest("counts", {MINE: (5, 6)})], "gap"),
    "store garbage": ([hello(), upload(content=b"\xc1")], "rejected a value"),
    "store what nobody can delete": ([hello(), upload(path=b"z")], "unknown type"),
    "store what only just decodes": (
        [hello(), upload(path=b".x:m", content=b"\x91" * 800 + b"\1")],
        "nested too deeply",
    ),
    "call a method": ([hello(), Invoke("Office.where()", encode([]))], "only maps"),
    "ask a replica directly": ([hello(), Invoke("_node.replica.page", b"")], "only maps"),
    "act as somebody else": (
        [
            hello(),
            Invoke(
                SYNC, encode(Read("stock", "bob/1")), Metadata().with_principal(Principal("service", "bob"))
            ),
        ],
        "only maps",
    ),
    "stall the node": (
        [hello(), SyncRequest("counts", {}, [Patch("eve/1", [], [(b"", 1, 1)] * 50_000)])],
        "40,000 entries",
    ),
    "repeat a range": ([hello(), Fetch("counts", [("", "")] * 200, [])], "overlap"),
    "read a strong key": ([hello(), Read("stock", "bob/1")], "may not read"),
    "scan a strong map": ([hello(), Scan("stock", "", "", 10)], "may not read"),
    "write a strong key": ([hello(), StrongWrite("stock", "bob/1", b"\1", None)], "may not write"),
    "write a wrong type": ([hello(), StrongWrite("stock", "eve/1", encode("x"), None)], "stock"),
}


async def attack(*names: str) -> None:
    async with Halls(api_keys=True) as c:
        async with raw(c, await c.key("bob")) as bob:
            await bob.ask(hello(prefix="bob/"), object)
            await bob.ask(upload("bob/1", VICTIM), object)
        seen, token = c.log("counts").seen.copy(), await c.key("eve")
        for name in names:
            (*before, last), message = ATTACKS[name]
            async with raw(c, token) as eve:
                for request in before:
                    await eve.ask(request, object)
                with pytest.raises((CoterieError, Failure), match=message):
                    await (last.send(eve) if isinstance(last, Invoke) else eve.ask(last, object))
            assert (await totals(), c.log("counts").seen) == ({"bob/1": 5}, seen), name


async def test_every_attack_is_refused_and_changes_nothing() -> None:
    await attack(*ATTACKS)


async def test_messages_and_decompression_are_bounded() -> None:
    async with Halls() as c:
        async with connect(f"{c.url()}/edge", additional_headers=bearer(c)) as socket:
            await socket.send(b"\1" + zlib.compress(bytes(8 << 20), wbits=-15))
            with pytest.raises(ConnectionClosed):
                await socket.recv()
        async with connect(f"{c.url()}/edge", additional_headers=bearer(c)) as socket:
            await socket.send(b"\0junk")
            assert b"malformed" in await socket.recv(decode=False)
        async with connect(f"{c.url()}/edge", additional_headers=bearer(c)) as socket:
            with pytest.raises(ConnectionClosed):  # noqa: PT012
                await socket.send(bytes(5 << 20))
                await socket.recv()
    async with Halls(api_keys=True) as c:
        for origin in ("https://evil.example", c.nodes[0].http_address):
            with pytest.raises(InvalidStatus, match="403"):
                await connect(f"{c.url()}/edge", origin=origin)


async def test_the_websocket_answers_pings_and_refuses_garbage(caplog: pytest.LogCaptureFixture) -> None:
    async with Halls() as c:
        headers = {"Sec-WebSocket-Protocol": "chosen-by-a-stranger"} | bearer(c)
        async with connect(f"{c.url()}/edge", additional_headers=headers) as socket:
            await (await socket.ping())
        assert socket.close_code == 1000
        async with connect(f"{c.url()}/edge", additional_headers=bearer(c)) as socket:
            socket.transport.write(b"GET /healthz HTTP/1.1\r\n\r\n")
            await socket.wait_closed()
        assert socket.close_code == 1002
        async with httpx.AsyncClient(trust_env=False) as web:
            keyless = {"Upgrade": "websocket", "Connection": "upgrade"} | bearer(c)
            assert (await web.get(f"{c.nodes[0].http_address}/edge", headers=keyless)).status_code == 400
    assert not [each for each in caplog.records if each.name.startswith("aiohttp")]


@pytest.mark.parametrize(("body", "metadata"), [(b"x", None), (b"", Metadata(callers=("ab",)))])
async def test_a_stream_holds_nothing_that_an_edge_sends(body: bytes, metadata: Metadata | None) -> None:
    async with Halls() as c, raw(c, c.token) as eve:
        with pytest.raises(Failure, match="only maps"):
            await anext(eve._channel.stream(SYNC, body, timeout_s=10, metadata=metadata))


async def test_connections_values_and_writers_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(centre_block, "MAX_PER_PRINCIPAL", 1)
    async with Halls(api_keys=True, max_edges=2, max_edge_writers=3) as c, AsyncExitStack() as stack:
        for token in ("", "ck_wrong"):
            with pytest.raises(PermissionDenied, match="401"):
                await stack.enter_async_context(raw(c, token))
        for name, second, message in (("bob", "bob", "limit of 1 connections"), ("eve", "ada", "max_edges")):
            connection = await stack.enter_async_context(raw(c, await c.key(name)))
            with pytest.raises(Unavailable, match=message):
                await stack.enter_async_context(raw(c, await c.key(second)))
        await connection.ask(hello(), object)
        monkeypatch.setattr(checks, "MAX_VALUE_BYTES", 10)
        with pytest.raises(CoterieError, match="more than 10 bytes"):
            await connection.ask(upload(), object)
        with pytest.raises(PermissionDenied, match=r"limit of \d+ writers"):
            await connection.ask(SyncRequest("counts", {MINE + n: (0, 1) for n in range(4)}), object)
        assert not c.log("counts").seen


async def test_an_edge_without_writers_uploads_once_the_limit_is_raised() -> None:
    async with Halls(api_keys=True, max_edge_writers=2) as c:
        async with raw(c, await c.key("eve")) as connection:
            await connection.ask(hello(), object)
            with pytest.raises(PermissionDenied, match=r"limit of \d+ writers"):
                await connection.ask(SyncRequest("counts", {MINE + n: (0, 1) for n in range(3)}), object)
        edge = await c.sensor("eve", "counts=eve/")
        await on(edge, add("eve/1"))
        with pytest.raises(PermissionDenied, match="max_edge_writers"):
            await edge_of(edge).sync()
        c._gateway["max_edge_writers"] = 9
        await c.add()
        await c.move(edge, 1)
        await edge_of(edge).sync(timeout_s=120)
        assert await on(c.nodes[1], totals()) == {"eve/1": 1}


@pytest.mark.usefixtures("settable_limits")
async def test_a_refused_change_waits_until_it_is_discarded_and_revocation_ends_the_connection() -> None:
    async with Halls(api_keys=True, heartbeat_s=0.05) as c:
        edge = await c.sensor("eve", "tags")
        for key in ("bob/1", "eve/1"):
            await on(edge, tags.put(key, {"x"}))
        await tags.put("news", {"y"}, durable=True)
        with pytest.raises(PermissionDenied, match="the key is 'bob/1'"):
            await edge_of(edge).sync()
        assert "y" in await on(edge, tags.get("news"))
        files = [each for each in edge_directory("halls", edge.config).iterdir() if each.is_file()]
        assert not any(b"news" in each.read_bytes() for each in files)  # The app has a payload codec.
        assert await edge_of(edge).discard(tags, "bob/") == 1
        await edge_of(edge).sync()
        assert [each.key async for each in tags.scan()] == ["eve/1", "news"]
        keys = ApiKeys(c.nodes[0].runtime)
        await keys.revoke((await keys.all())[0].id)
        await until(lambda: "401" in edge_of(edge).status().problem)


async def test_being_an_edge_is_a_permission() -> None:
    async with Halls(api_keys=True) as c:
        keys = ApiKeys(c.nodes[0].runtime)
        with pytest.raises(CoterieError, match=r"403.*coterie:edge"):
            async with raw(c, await keys.create(Principal("user", "eve"), 600)):
                pass
        async with raw(c, await keys.create(Principal("user", "eve", roles=("coterie-edge",)), 600)):
            pass


async def test_an_edge_that_contradicts_itself_cannot_split_the_centre() -> None:
    async with Halls(2, api_keys=True) as c:
        token = await c.key("eve")
        async with raw(c, token, 0) as first, raw(c, token, 1) as second:
            for eve in (first, second):
                await eve.ask(hello(), object)
            await asyncio.gather(first.ask(upload("eve/a"), object), second.ask(upload("eve/b"), object))
            assert await on(c.nodes[0], totals()) == await on(c.nodes[1], totals())
            found = await totals()
            assert found in ({"eve/a": 5}, {"eve/b": 5})
            (taken,) = found
            await counts.delete(taken, durable=True)
            await second.ask(upload(taken), object)
            with pytest.raises(CoterieError, match="already received"):
                await first.ask(upload(taken, spans={MINE: (0, 2)}), object)
        assert await on(c.nodes[0], totals()) == await on(c.nodes[1], totals()) == {}


@pytest.mark.nightly
async def test_the_quota_holds_across_nodes_and_restarts_and_deleting_frees_it() -> None:
    async with Halls(2, api_keys=True, max_edge_bytes=3000) as c:
        edge = await c.sensor("eve", "tags,counts=eve/")
        await c.move(edge, 0)
        await on(edge, tags.put("eve/1", {"x" * 2800}, durable=True))
        await on(edge, tags.put("eve/1", {"y" * 2800}, durable=True))  # Replacing takes no further room.
        await until(lambda: c.log("tags", 0).seen == c.log("tags", 1).seen)
        await edge.crash()
        edge = await c.again(edge, edge=c.url(1))  # A new writer, on a node that has never met the edge.
        await on(edge, add("eve/2"))
        with pytest.raises(TooLarge, match="quota of 3,000 bytes"):
            await edge_of(edge).sync()
        assert "quota" in (await findings(c))["edge_refused"]
        await on(await c.sensor("bob", "counts=bob/"), counts.put("bob/1", 1, durable=True))
        await on(c.nodes[1], tags.delete("eve/1", durable=True))
        await edge_of(edge).sync()
        assert (await on(c.nodes[1], totals()))["eve/2"] == 1
        assert "edge_refused" not in await findings(c)


def throttle_of(c: Halls, name: str) -> quotas.TimeBudget:
    return c.nodes[0].runtime.block(CentreBlock).centre.throttles["service", name]


async def test_a_busy_principal_waits_even_if_it_reconnects_and_others_do_not() -> None:
    async with Halls(api_keys=True) as c:
        token = await c.key("eve")
        with patch.object(quotas, "SHARE", 1e-9), patch.object(quotas, "BURST_S", 0):
            async with raw(c, token) as eve:
                await eve.ask(hello(), object)
            async with raw(c, token) as eve:
                waiting = asyncio.create_task(eve.ask(hello(), object))
                async with raw(c, await c.key("bob")) as bob:
                    await bob.ask(hello(prefix="bob/"), object)
                assert not waiting.done()
                await cancel_and_wait([waiting])


@pytest.mark.parametrize(
    "frame",
    [
        [CallRequest(id_, "x", None, b"", credit=1) for id_ in range(60)],
        [Datagram(bytes(1 << 20)), CallRequest(1, "x", 0, b"")],
    ],
    ids=["many failures", "many bytes"],
)
async def test_a_frame_costs_a_principal_more_if_it_holds_more(frame: list[Any]) -> None:
    async with Halls(api_keys=True) as c:
        headers = {"authorization": f"Bearer {await c.key('eve')}"}
        async with connect(f"{c.url()}/edge", additional_headers=headers) as socket:
            with patch.object(throttle := throttle_of(c, "eve"), "charge") as charge:
                throttle._monotonic = lambda: throttle._rested_at  # Measured time counts for nothing.
                await socket.send(b"\0" + encode(frame))
                await socket.recv()
        assert sum(each.args[0] for each in charge.call_args_list) > 10 * session._FRAME_S


async def test_an_edge_that_reads_nothing_holds_little_memory() -> None:
    async with Halls() as c, raw(c, c.token) as eve:
        await eve.ask(hello(), object)
        await stock.put_many({"a": 1, "b": 2})
        with patch.object(relay, "BATCH_BYTES", 1):
            page = await eve.ask(Scan("stock", "", "", 1000), Page)
        assert (len(page.entries), page.more) == (1, True)
        with patch.object(EdgeSession, "_sync", lambda *_: asyncio.Event().wait()):
            calls = [asyncio.create_task(Invoke(SYNC, b"").send(eve)) for _ in range(40)]
            with pytest.raises(Overloaded, match="calls in flight"):
                await calls[-1]
            await cancel_and_wait(calls)


async def findings(c: Halls) -> dict[str, str]:
    return {each.check: each.summary for each in (await doctor(c.nodes[0].runtime)).findings}


async def test_the_doctor_warns_a_month_ahead_and_an_expired_key_loses_nothing() -> None:
    async with Halls(api_keys=True) as c:
        edge = await c.sensor("eve", "counts=eve/")
        await on(edge, add("eve/1"))
        assert "edge_credential" not in await findings(c)
        edge = await c.again(edge, edge_token=await c.key("eve", days=-1))
        await on(edge, add("eve/1"))
        assert "has expired" in edge_of(edge).status().problem
        await c.again(edge, edge_token=await c.key("eve", days=31))
        assert await totals() == {"eve/1": 2}
        assert "eve expires in" in (await findings(c))["edge_credential"]


async def test_the_key_of_an_edge_lasts_while_it_is_used_and_not_revoked() -> None:
    async with Halls(api_keys=True) as c:
        clock, keys = c.nodes[0].runtime.ports.clock, ApiKeys(c.nodes[0].runtime)
        token, unused, now = await c.key("eve"), await c.key("bob"), clock.time()
        mighty = await keys.create(Principal("service", "operator", roles=("coterie-observer",)), 90 * 86400)

        async def connects(token: str, day: int) -> bool:
            with patch.object(type(clock), "time", lambda _: now + day * 86400), suppress(PermissionDenied):
                async with raw(c, token):
                    return True
            return False

        assert [await connects(token, day) for day in (80, 160, 240)] == [True] * 3
        assert not await connects(unused, 91)
        assert [await connects(mighty, day) for day in (80, 160)] == [True, False]
        assert not await connects(token, 331)
        await keys.revoke((await keys.verify(token)).id)
        assert not await connects(token, 241)


async def test_an_edge_recovers_from_a_hostile_centre() -> None:
    lies = {
        "cannot be decoded": SyncReply([Patch("a/1", [(b"c", 5, 1, b"junk")], [])], {}, (0, 0)),
        "does not subscribe": SyncReply([Patch("b/1", [(b"c", 5, 1, encode((1, 1)))], [])], {}, (0, 0)),
        "malformed": None,
        r"\x1b[2J": Unavailable("\x1b[2J"),
    }
    async with Halls() as c:
        edge = await c.add_edge("a", "counts=a/")
        for problem, lie in lies.items():
            with patch.object(EdgeSession, "_exchange", side_effect=itertools.repeat(lie)):
                await on(edge, add("a/1"))
                await until(lambda problem=problem: problem in edge_of(edge).status().problem)
            await edge_of(edge).sync()
        assert await totals() == await on(edge, totals("a/")) == {"a/1": len(lies)}


async def test_an_edge_follows_no_redirect() -> None:
    """It could lead to a host that gets the data without TLS."""

    async def redirect(_request: web.BaseRequest) -> web.Response:
        return web.Response(status=307, headers={"location": "http://127.0.0.1:1/edge"})

    async with RawTestServer(redirect) as server:
        with pytest.raises(Unavailable, match="status 307"):
            async with dial(EdgeSettings(), f"ws://127.0.0.1:{server.port}"):
                pass
