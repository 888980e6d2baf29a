"""An edge with a valid key, and any code it likes, harms nothing outside its own prefix."""

import asyncio
import zlib
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Any

import pytest
from edge_kit import Halls, on, tags, totals, until
from msgspec.msgpack import encode
from mutation import fails_with_mutant
from websockets.asyncio.client import connect
from websockets.exceptions import ConnectionClosed, InvalidStatus

from coterie import CoterieError, PermissionDenied, Principal, Unavailable
from coterie.background import cancel_and_wait
from coterie.crdt import paths
from coterie.edge import centre, registry, session
from coterie.edge.connection import Connection
from coterie.edge.protocol import (
    FIRST_WRITER,
    Exchange,
    Fetch,
    Hello,
    Read,
    Scan,
    Subscribed,
    Traffic,
    Write,
    decode,
)
from coterie.edge.session import Session
from coterie.edge.websocket import dial
from coterie.node import NodeConfig
from coterie.replication.uploads import Patch
from coterie.security.api_keys import ApiKeys

MINE, VICTIM = FIRST_WRITER + 1, FIRST_WRITER + 2


async def key_of(c: Halls, name: str) -> str:
    return await ApiKeys(c.nodes[0].runtime).create(Principal("service", name), 3600)


@asynccontextmanager
async def raw(c: Halls, token: str) -> AsyncIterator[Connection]:
    async with dial(NodeConfig(edge_token=token), c.url()) as link:
        connection = Connection(link, Traffic(), asyncio.Event())
        listening = asyncio.create_task(connection.listen())
        try:
            yield connection
        finally:
            await cancel_and_wait([listening])


def hello(name: str = "counts", prefix: str = "eve/", kind: Any = None) -> Hello:
    return Hello("halls", "eve", {name: Subscribed([prefix], kind or {}, [], {})})


def upload(
    key: str = "eve/1", writer: int = MINE, content: bytes = encode((1, 5)), spans: Any = None
) -> Exchange:
    return Exchange("counts", spans or {writer: (0, 1)}, [Patch(key, [(b"c", writer, 1, content)], [])])


ATTACKS: dict[str, tuple[list[Any], str]] = {
    "read another prefix": ([hello(prefix="bob/")], "may not read"),
    "read a map without a rule": ([hello("unruled")], "only the app itself"),
    "read a map that is not served": ([hello("hidden")], "does not serve"),
    "declare another type": ([hello(kind={"": "Flag"})], "is Counter in the centre"),
    "skip the hello": ([upload()], "hello first"),
    "write outside the subscription": ([hello(), upload("bob/1")], "does not subscribe"),
    "remove what it may only read": (
        [hello("tags", ""), Exchange("tags", {}, [Patch("bob/1", [], [(b"a", 1, 1)])])],
        "may not write",
    ),
    "raise the number of a node": ([hello(), Exchange("counts", {5: (0, 10**9)})], "malformed"),
    "raise the number of another edge": (
        [hello(), Exchange("counts", {VICTIM: (0, 10**9)})],
        "another principal",
    ),
    "forge a dot": ([hello(), upload(writer=VICTIM, spans={MINE: (0, 1)})], "has not written"),
    "leave a gap": ([hello(), Exchange("counts", {MINE: (5, 6)})], "gap"),
    "store garbage": ([hello(), upload(content=b"\xc1")], "refuses a value"),
    "smuggle in a document": (
        [hello(), Exchange("counts", {MINE: (0, 1)}, [Patch("eve/1", [(paths.TEXT, MINE, 1, b"x")], [])])],
        "holds Text",
    ),
    "repeat a range": ([hello(), Fetch("counts", [("", "")] * 200, [])], "overlap"),
    "read a strong key": ([hello(), Read("stock", "bob/1")], "may not read"),
    "scan a strong map": ([hello(), Scan("stock", "", "", 10)], "may not read"),
    "write a strong key": ([hello(), Write("stock", "bob/1", b"\1", None)], "may not write"),
    "write a wrong type": ([hello(), Write("stock", "eve/1", encode("x"), None)], "stock"),
}


async def attack(*names: str) -> None:
    async with Halls(api_keys=True) as c:
        async with raw(c, await key_of(c, "bob")) as bob:
            await bob.ask(hello(prefix="bob/"), object)
            await bob.ask(upload("bob/1", VICTIM), object)
        seen, token = c.log("counts").seen.copy(), await key_of(c, "eve")
        for name in names:
            (*before, last), message = ATTACKS[name]
            async with raw(c, token) as eve:
                for request in before:
                    await eve.ask(request, object)
                with pytest.raises(CoterieError, match=message):
                    await eve.ask(last, object)
            assert (await totals(), c.log("counts").seen) == ({"bob/1": 5}, seen), name


async def test_every_attack_is_refused_and_changes_nothing() -> None:
    await attack(*ATTACKS)


@pytest.mark.parametrize(
    ("name", "function", "old", "new"),
    [
        ("read another prefix", Session._greet, "in wanted.prefixes:", "in ():"),
        ("read a map without a rule", Session._admit, "self.who is not None", "False"),
        ("remove what it may only read", Session._checked, '"write"', '"read"'),
        ("raise the number of another edge", Session._exchange, "in request.spans:", "in ():"),
        ("forge a dot", Session._checked, "upload.includes(entry)", "True"),
        ("store garbage", session._check_value, "kind.check(", "kind.view("),
    ],
)
async def test_a_broken_centre_is_found(name: str, function: Any, old: str, new: str) -> None:
    with fails_with_mutant(function, old, new):
        await attack(name)


async def test_messages_and_decompression_are_bounded() -> None:
    async with Halls() as c:
        async with connect(f"{c.url()}/edge") as socket:
            await socket.send(b"\1" + zlib.compress(bytes(8 << 20), wbits=-15))
            assert decode(await socket.recv(), object, 1000)[0][0] == "too_large"
        async with connect(f"{c.url()}/edge") as socket:
            with pytest.raises(ConnectionClosed):  # noqa: PT012
                await socket.send(bytes(5 << 20))
                await socket.recv()
        with pytest.raises(InvalidStatus, match="403"):
            await connect(f"{c.url()}/edge", origin="https://evil.example")


async def test_connections_values_and_writers_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(centre, "MAX_PER_PRINCIPAL", 1)
    monkeypatch.setattr(registry, "MAX_RECORDS", 3)
    async with Halls(api_keys=True, max_edges=2) as c, AsyncExitStack() as stack:
        for token in ("", "ck_wrong"):
            with pytest.raises(PermissionDenied, match="401"):
                await stack.enter_async_context(raw(c, token))
        for name, second, message in (("bob", "bob", "has 1 connections"), ("eve", "ada", "max_edges")):
            connection = await stack.enter_async_context(raw(c, await key_of(c, name)))
            with pytest.raises(Unavailable, match=message):
                await stack.enter_async_context(raw(c, await key_of(c, second)))
        await connection.ask(hello(), object)
        monkeypatch.setattr(session, "MAX_VALUE_BYTES", 10)
        with pytest.raises(CoterieError, match="more than 10 bytes"):
            await connection.ask(upload(), object)
        with pytest.raises(PermissionDenied, match="used up"):
            await connection.ask(Exchange("counts", {MINE + n: (0, 1) for n in range(4)}), object)
        assert not c.log("counts").seen


async def test_a_refused_change_waits_until_it_is_discarded_and_revocation_ends_the_connection() -> None:
    async with Halls(api_keys=True, heartbeat_s=0.05) as c:
        edge = await c.again(await c.add_edge("eve", "tags"), edge_token=await key_of(c, "eve"))
        for key in ("bob/1", "eve/1"):
            await on(edge, tags.put(key, {"x"}))
        await tags.put("news", {"y"})
        with pytest.raises(PermissionDenied, match="the key is 'bob/1'"):
            await edge.edge.sync()
        assert "y" in await on(edge, tags.get("news"))
        files = [each for each in edge.config.edge_directory("halls").iterdir() if each.is_file()]
        assert not any(b"news" in each.read_bytes() for each in files)  # The map is encrypted.
        assert await edge.edge.discard(tags, "bob/") == 1
        await edge.edge.sync()
        assert [each.key async for each in tags.scan()] == ["eve/1", "news"]
        keys = ApiKeys(c.nodes[0].runtime)
        await keys.revoke((await keys.all())[0].id)
        await until(lambda: "401" in edge.edge.status().problem)
