"""One request is one request: tricks that make proxies and servers disagree about where it ends."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

import pytest
from ops.http.server.gateway_sample import Sample
from uvicorn.config import Config
from uvicorn.protocols.http.h11_impl import H11Protocol
from uvicorn.protocols.http.httptools_impl import HttpToolsProtocol
from uvicorn.server import ServerState

from coterie._ops.http import GatewayConfig

pytestmark = [pytest.mark.ci, pytest.mark.usefixtures("each_parser")]

Exchange = Callable[[bytes], Awaitable[list[bytes]]]

HIDDEN = b"POST /Shop/nothing HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Length: 0\r\n\r\n"
"""What an attacker hides in a body."""
BODY = b'{"order":{"id":"7","sku":"a","quantity":1}}'
SIZE = b"Content-Length: %d\r\n"
CHUNKED = b"Transfer-Encoding: chunked\r\n"


def post(fields: bytes, body: bytes, version: bytes = b"1.1") -> bytes:
    head = b"POST /Shop/buy HTTP/%b\r\nHost: 127.0.0.1\r\nContent-Type: application/json\r\n%b\r\n"
    return head % (version, fields) + body


def chunks(body: bytes, *, size: bytes = b"%x", end: bytes = b"0\r\n\r\n") -> bytes:
    return size % len(body) + b"\r\n" + body + b"\r\n" + end


LENGTH = SIZE % len(BODY)
UPGRADE = b"Connection: Upgrade, HTTP2-Settings\r\nUpgrade: h2c\r\nHTTP2-Settings: AAMAAABkAAQ\r\n"
HARMLESS = {
    "plain": post(LENGTH, BODY),
    "chunked": post(CHUNKED, chunks(BODY)),
    "upgrade": post(UPGRADE + LENGTH, BODY),
    "upgrade, chunked": post(UPGRADE + CHUNKED, chunks(BODY)),
    "websocket": post(b"Connection: upgrade\r\nUpgrade: websocket\r\n" + LENGTH, BODY),
    "trailers": post(CHUNKED, chunks(BODY, end=b"0\r\nX-Checksum: 1\r\nAuthorization: x\r\n\r\n")),
    "extension": post(CHUNKED, chunks(BODY, size=b"%x;a=b")),
}
"""Requests that are right, and that some servers read in a wrong way."""
LOST_BY_HTTPTOOLS = {"upgrade", "upgrade, chunked", "websocket"}
"""Where the gateway can only refuse what uvicorn has made of a request."""
AMBIGUOUS = {
    "both lengths": post(b"Content-Length: 5\r\n" + CHUNKED, b"0\r\n\r\n" + HIDDEN),
    "two lengths": post(b"Content-Length: 0\r\n" + SIZE % len(HIDDEN), HIDDEN),
    "list of lengths": post(b"Content-Length: 0, 0\r\n", HIDDEN),
    "signed length": post(b"Content-Length: +0\r\n", HIDDEN),
    "unknown coding": post(b"Transfer-Encoding: xchunked\r\n", b"0\r\n\r\n" + HIDDEN),
    "chunked is not alone": post(b"Transfer-Encoding: gzip, chunked\r\n", b"0\r\n\r\n" + HIDDEN),
    "endless length": post(b"Content-Length: %b\r\n" % (b"0" * 5000), HIDDEN),
    "chunked is not last": post(b"Transfer-Encoding: chunked, identity\r\n", b"0\r\n\r\n" + HIDDEN),
    "control character": post(b"Transfer-Encoding: \x0bchunked\r\n" + SIZE % len(HIDDEN), HIDDEN),
    "space before colon": post(b"Transfer-Encoding : chunked\r\n" + SIZE % len(HIDDEN), HIDDEN),
    "folded line": post(b"X: y\r\n Transfer-Encoding: chunked\r\n", HIDDEN),
    "line feed": post(b"X: y\nTransfer-Encoding: chunked\r\n", b"0\r\n\r\n" + HIDDEN),
    "chunked in 1.0": post(CHUNKED, b"0\r\n\r\n" + HIDDEN, b"1.0"),
    "size with prefix": post(CHUNKED, b"0x0\r\n\r\n" + HIDDEN),
    "signed size": post(CHUNKED, b"+0\r\n\r\n" + HIDDEN),
    "chunk that is too long": post(CHUNKED, b"1\r\n{}\r\n0\r\n\r\n" + HIDDEN),
    "line feed in extension": post(CHUNKED, b"1;\n{\r\n0\r\n\r\n" + HIDDEN),
    "two hosts": b"POST /Shop/nothing HTTP/1.1\r\nHost: evil\r\nHost: 127.0.0.1\r\n\r\n",
    "host of the request target": b"POST http://evil/Shop/nothing HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n",
    "no host": b"POST /Shop/nothing HTTP/1.1\r\n\r\n",
}
"""Requests that a proxy and a server might read in different ways."""
DOUBTFUL = {
    "line feed after the last chunk": chunks(BODY, end=b"0\r\n\n"),
    "line feed after a trailer": chunks(BODY, end=b"0\r\nX: y\n\r\n"),
    "carriage return in extension": chunks(BODY, size=b"%x;a\rb"),
}
"""Chunked bodies that a proxy might end elsewhere."""


async def answers(port: int, request: bytes) -> list[bytes]:
    """Return the first lines and bodies of all answers to `request`."""
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    writer.write(request)
    found = []
    with contextlib.suppress(asyncio.IncompleteReadError, ConnectionError):
        while True:
            head = await reader.readuntil(b"\r\n\r\n")
            length = head.lower().partition(b"content-length: ")[2].partition(b"\r\n")[0]
            found.append(head[9:12] + b" " + await reader.readexactly(int(length or 0)))
            if b"alive" in found[-1]:
                found.pop()
                break
            if len(found) == 1:  # Whatever else is answered comes before this.
                writer.write(b"GET /healthz HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n")
    writer.close()
    return found


@pytest.fixture(params=["coterie", "h11", "httptools"])
async def exchange(request: pytest.FixtureRequest, sample: Sample) -> AsyncIterator[Exchange]:
    """The gateway on its own server, and on uvicorn with each of its parsers, as `app.asgi()` may be."""
    config = GatewayConfig(address="127.0.0.1:0", trusted_hosts=("127.0.0.1",))
    if request.param == "coterie":
        server = sample.server(config)
        await server.start()
        yield lambda sent: answers(int(server.address.rpartition(":")[2]), sent)
        await server.close()
        return
    protocol: Any = {"h11": H11Protocol, "httptools": HttpToolsProtocol}[request.param]
    uvicorn = Config(sample.asgi(config), ws="none", lifespan="off", log_config=None)
    uvicorn.load()
    state = ServerState()
    listening = await asyncio.get_running_loop().create_server(
        lambda: protocol(config=uvicorn, server_state=state, app_state={}), "127.0.0.1", 0
    )
    yield lambda sent: answers(listening.sockets[0].getsockname()[1], sent)
    listening.close()
    for connection in tuple(state.connections):
        connection.transport.abort()


@pytest.mark.parametrize("name", HARMLESS)
async def test_a_request_keeps_its_body(
    exchange: Exchange, name: str, request: pytest.FixtureRequest
) -> None:
    found = await exchange(HARMLESS[name])
    lost = "httptools" in request.node.name and name in LOST_BY_HTTPTOOLS
    assert [answer[:3] for answer in found] == [b"400" if lost else b"200"]
    assert lost or found == [b'200 "receipt-7"']


@pytest.mark.parametrize("name", AMBIGUOUS)
@pytest.mark.parametrize("exchange", ["coterie"], indirect=True)
async def test_no_request_is_parsed_as_two(exchange: Exchange, name: str) -> None:
    [answer] = await exchange(AMBIGUOUS[name])
    assert answer[:3] in {b"400", b"501"}, answer


@pytest.mark.parametrize("name", DOUBTFUL)
@pytest.mark.parametrize("exchange", ["coterie"], indirect=True)
async def test_nothing_is_read_after_ambiguous_framing(exchange: Exchange, name: str) -> None:
    [answer] = await exchange(post(CHUNKED, DOUBTFUL[name]) + HIDDEN)
    assert answer == b'200 "receipt-7"' or answer[:3] == b"400"


async def test_a_trailer_names_no_host(exchange: Exchange) -> None:
    [answer] = await exchange(post(CHUNKED, chunks(BODY, end=b"0\r\nHost: evil\r\nAuthorization: x\r\n\r\n")))
    assert answer == b'200 "receipt-7"' or answer[:3] == b"400"


@pytest.mark.parametrize("exchange", ["coterie"], indirect=True)
async def test_a_trailer_is_no_header_of_the_next_request(exchange: Exchange) -> None:
    """Behind a proxy, that is the request of another user."""
    sent = post(CHUNKED, chunks(BODY, end=b"0\r\nOrigin: http://evil\r\n\r\n")) + post(LENGTH, BODY)
    assert await exchange(sent) == [b'200 "receipt-7"']
