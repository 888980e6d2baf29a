"""Mutated requests and WebSocket frames go to the server's real connections, without sockets.

Each request is read by two parsers: aiohttp's, and httptools, which feeds a gateway under uvicorn. Where
both accept a request, they must agree on it: otherwise one could be smuggled past a proxy. Frames are
compared with the library websockets. Nothing may crash, hang or be answered with a 500.

`COTERIE_FUZZ_INPUTS` sets the number of inputs for the parsers. The whole gateway gets a twentieth of that
number, and WebSockets a fortieth. `COTERIE_TEST_SEED` repeats a run.
"""

import asyncio
import os
import random
from collections import Counter
from contextlib import suppress
from typing import Any
from urllib.parse import unquote

import httptools
import pytest
from ops.http.server.gateway_sample import running
from seeds import SEED, few_or_all
from websockets.frames import Frame, Opcode
from websockets.protocol import Protocol, Side

from coterie._ops.http import GatewayConfig
from coterie._ops.http.connection import AcceptedConnections, HttpConnection

INPUTS = int(os.environ.get("COTERIE_FUZZ_INPUTS", "150000"))
CONFIG = GatewayConfig(max_head_bytes=1024)
AT_ONCE = 20
"""Connections that are open together. They share the iterations of the event loop."""


pytestmark = [pytest.mark.nightly, pytest.mark.timeout(600 + INPUTS / 100)]

BODY = b'{"order":{"id":"7","sku":"a","quantity":1}}'
POST = b"POST /Shop/buy HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\n"
REQUESTS = [
    POST + b"Content-Length: %d\r\n\r\n%b" % (len(BODY), BODY),
    POST + b"Transfer-Encoding: chunked\r\n\r\n%x;a=b\r\n%b\r\n0\r\nA: b\r\n\r\n" % (len(BODY), BODY),
    b"POST /Shop/count HTTP/1.1\r\nHost: localhost\r\nAccept: text/event-stream\r\n\r\n",
    b"HEAD http://localhost/healthz?a=%20 HTTP/1.1\r\nHost: localhost\r\n\r\n",
    b"OPTIONS * HTTP/1.0\r\n\r\n",
    (
        b"GET /edge HTTP/1.1\r\nHost: localhost\r\nConnection: upgrade\r\nUpgrade: websocket\r\n"
        b"Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\r\n"
    ),
]
HEADERS = (
    b"Content-Length: 5|Transfer-Encoding: chunked|Expect: 100-continue|Connection: close|Upgrade: h2c|"
    b"Host: [::1]:80|Origin: http://localhost|Authorization: Bearer a.b.c|Cookie: a=b|Coterie-Timeout: 1.5|"
    b'Idempotency-Key: "a"|Content-Encoding: gzip|Sec-WebSocket-Protocol: a, b|'
    b"traceparent: 00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"
).split(b"|")
TOKENS = [
    *b'\r|\n|\r\n| |\t|\0|\xff|,|;|:|"|[|%|%ff|-|+|0x|nan|e999|\\ud800|CONNECT|'.split(b"|"),
    b"9" * 30,
    b"[" * 1100,
]
FRAMES = [
    Frame(Opcode.PING, b"ping"),
    Frame(Opcode.PING, b"p" * 125),
    Frame(Opcode.PONG, b""),
    Frame(Opcode.TEXT, "Zürich".encode()),
    Frame(Opcode.BINARY, bytes(126), fin=False),
    Frame(Opcode.CONT, b"end"),
    Frame(Opcode.CLOSE, b"\x03\xe8bye"),
]


def mutated(data: bytes, rng: random.Random) -> bytes:
    for _ in range(1 + rng.getrandbits(2) % 3):
        at, other, kind, cut = (int(rng.random() * n) for n in (len(data) + 1, len(data), 3, 4))
        if kind == 0:
            piece = rng.choice(TOKENS)
        else:
            piece = rng.randbytes(1) if kind == 1 else data[other : other + rng.getrandbits(5)]
        data = data[:at] + piece + data[at + (0, 0, 1, 4)[cut] :]
    return data


class Client(asyncio.Transport):
    """A connection that sends `data` in two packets, and keeps the answer."""

    closed, written = False, b""

    def __init__(self, data: bytes, rng: random.Random) -> None:
        cut = int(rng.random() * 4 * len(data))
        self.data, self.packets = data, (data[:cut], data[cut:])
        self.seen: list[tuple[Any, list[Any]]] = []
        """The scope of each request, and the messages that the app has received."""

    def __repr__(self) -> str:
        return f"COTERIE_TEST_SEED={SEED}: {self.packets}"

    def close(self) -> None:
        self.closed = True

    def is_closing(self) -> bool:
        return self.closed

    def write(self, data: Any = b"") -> None:
        self.written += data

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        return default

    def get_write_buffer_size(self) -> int:
        return 0

    def can_write_eof(self) -> bool:
        return True

    abort = write_eof = close
    pause_reading = resume_reading = write

    async def converse(self, app: Any) -> None:
        async def recording(scope: Any, receive: Any, send: Any) -> None:
            async def receiving() -> Any:
                received.append(await receive())
                return received[-1]

            self.seen.append((scope, received := list[Any]()))
            await app(scope, receiving, send)

        shared = AcceptedConnections(CONFIG, recording, "/edge".__eq__)
        http = HttpConnection(shared)
        http.connection_made(self)
        await asyncio.sleep(0)
        for packet in self.packets:
            if packet and not self.closed:
                http.get_buffer(-1)[: len(packet)] = packet
                http.buffer_updated(len(packet))
                for _ in range(8):
                    if http._busy:
                        await asyncio.sleep(0)
        http.connection_lost(None)
        for task in list(shared.tasks):
            await task


async def sink(scope: Any, receive: Any, send: Any) -> None:
    """The cheapest app: it reads the body and answers with none, or keeps a WebSocket open."""
    while (await receive()).get("more_body"):
        pass
    if scope["type"] == "websocket":
        await send({"type": "websocket.accept"})
        await receive()
    else:
        status = 405 if scope["method"] == "CONNECT" else 204  # Success would open a tunnel.
        await send({"type": "http.response.start", "status": status, "headers": []})
        await send({"type": "http.response.body"})


class Httptools:
    """The requests that httptools finds before the first error or upgrade."""

    def __init__(self, data: bytes) -> None:
        self.requests: list[tuple[dict[str, Any], bytes]] = []
        self.parser = httptools.HttpRequestParser(self)
        with suppress(httptools.HttpParserError, httptools.HttpParserUpgrade):
            self.parser.feed_data(data)

    def on_message_begin(self) -> None:
        self.scope, self.headers, self.body = {"type": "http"}, list[Any](), b""

    def on_url(self, target: bytes) -> None:
        url = httptools.parse_url(target)
        self.scope |= {"path": unquote(url.path), "raw_path": url.path, "query_string": url.query or b""}

    def on_header(self, name: bytes, value: bytes) -> None:
        self.headers.append((name.lower(), value))

    def on_headers_complete(self) -> None:
        self.scope["headers"] = self.headers.copy()  # Trailers arrive at `on_header` too.

    def on_body(self, part: bytes) -> None:
        self.body += part

    def on_message_complete(self) -> None:
        if not self.parser.should_upgrade():
            line = {
                "method": self.parser.get_method().decode(),
                "http_version": self.parser.get_http_version(),
            }
            self.requests.append((self.scope | line, self.body))


def meaning(scope: Any) -> tuple[Any, ...]:
    """Return what a proxy would route or authorize a request by."""
    routing = {b"host", b"authorization", b"origin", b"cookie"}
    headers = [(name, value.strip()) for name, value in scope["headers"] if name in routing]
    return scope["method"], scope["raw_path"], headers


async def fuzz_requests(app: Any, inputs: int, seed: int, caplog: pytest.LogCaptureFixture) -> None:
    rng, counts = random.Random(seed), Counter[str]()
    for _ in range(inputs // AT_ONCE):
        valid = b"".join(rng.choices(REQUESTS, k=rng.choice((1, 1, 1, 2))))
        for header in rng.choices(HEADERS, k=rng.randrange(3)):
            valid = valid.replace(b"\r\n", b"\r\n%b\r\n" % header, 1)
        clients = [Client(mutated(valid, rng), rng) for _ in range(AT_ONCE)]
        await asyncio.gather(*[client.converse(app) for client in clients])
        for client in clients:
            theirs = Httptools(client.data).requests
            for (our, parts), (their, body) in zip(client.seen, theirs, strict=False):
                assert meaning(our) == meaning(their), repr(client)
                if any(part.get("more_body") is False for part in parts):
                    assert b"".join(part.get("body", b"") for part in parts) == body, repr(client)
                counts["compared"] += 1
            assert b"HTTP/1.1 500 Internal" not in client.written, repr(client)
            counts[client.written[9:12].decode() or "incomplete"] += 1
            if app is not sink:
                assert 500 not in [await as_under_uvicorn(app, *each) for each in theirs], repr(client)
                assert not app.running, repr(client)
        assert not caplog.records, "\n".join(map(repr, clients))
    print(f"COTERIE_TEST_SEED={seed}: {inputs} inputs: {counts}")
    if min(counts["compared"], counts["200"] + counts["204"], counts["400"]) < inputs / 100:
        raise RuntimeError(f"the inputs do not reach the code: {counts}")


async def as_under_uvicorn(gateway: Any, scope: Any, body: bytes) -> int:
    received, sent = asyncio.Queue[Any](), asyncio.Queue[Any]()
    received.put_nowait({"type": "http.request", "body": body})
    await gateway(scope | {"client": ("127.0.0.1", 1)}, received.get, sent.put)
    return sent.get_nowait()["status"]


def masked(frame: Frame) -> bytes:
    """Return a frame as a client sends it. The mask is zero, so that a seed repeats a run."""
    plain = frame.serialize(mask=False)
    return (
        bytes([plain[0], plain[1] | 0x80]) + plain[2 : len(plain) - len(frame.data)] + bytes(4) + frame.data
    )


def read_frames(side: Side, data: bytes) -> tuple[list[Any], Exception | None]:
    """Return the frames that websockets finds, and its error."""
    protocol = Protocol(side, max_size=None)
    protocol.receive_data(data)
    return protocol.events_received(), protocol.parser_exc


async def fuzz_frames(inputs: int, seed: int, caplog: pytest.LogCaptureFixture) -> None:
    """The server sends valid frames, answers real pings only, and hangs up at a violation or a close."""
    rng, frames, counts = random.Random(seed), [masked(each) for each in FRAMES], Counter[str]()
    for _ in range(inputs):
        data = mutated(b"".join(rng.choices(frames, k=3)), rng)
        client = Client(REQUESTS[-1] + data, rng)
        await client.converse(sink)
        answers, error = read_frames(Side.CLIENT, client.written.partition(b"\r\n\r\n")[2])
        assert error is None, repr(client)
        assert not caplog.records, repr(client)
        sent, violation = read_frames(Side.SERVER, data)
        if str(violation) == "incorrect masking":
            # aiohttp also reads frames without a mask. Masks guard against browsers, which always send one.
            continue
        pings = [each.data for each in sent if each.opcode is Opcode.PING]
        pongs = [each.data for each in answers if each.opcode is Opcode.PONG]
        assert pongs == (pings[: len(pongs)] if client.closed else pings), repr(client)
        if not client.closed:
            assert all(each.opcode is not Opcode.CLOSE for each in sent), repr(client)
            # The server may wait for the rest of a bad header, which has up to 14 bytes.
            assert read_frames(Side.SERVER, data[:-14])[1] is None, repr(client)
        counts.update(pongs=len(pongs), closed=client.closed, open=not client.closed)
    print(f"COTERIE_TEST_SEED={seed}: {inputs} inputs: {counts}")
    if min(counts.values()) < inputs / 100:
        raise RuntimeError(f"the inputs do not reach the code: {counts}")


# These tests run their own event loop, because the time limit of async tests cannot be lifted.


def test_mutated_frames_do_no_harm(caplog: pytest.LogCaptureFixture) -> None:
    asyncio.run(fuzz_frames(INPUTS // 40, SEED, caplog))


@pytest.mark.usefixtures("each_parser")
def test_mutated_requests_do_not_harm_the_gateway(caplog: pytest.LogCaptureFixture) -> None:
    async def run() -> None:
        async with running() as sample:
            await fuzz_requests(sample.asgi(CONFIG), INPUTS // 20, SEED + 1, caplog)

    asyncio.run(run())


@pytest.mark.usefixtures("each_parser")
@few_or_all("inputs", INPUTS // 20, INPUTS)
def test_both_parsers_agree(inputs: int, caplog: pytest.LogCaptureFixture) -> None:
    asyncio.run(fuzz_requests(sink, inputs, SEED, caplog))
