"""Mutated requests go to the gateway through two parsers, ours on h11 and httptools, without sockets.

Nothing may crash, hang or be answered with a 500. Where both parsers accept a request, they must agree on it:
otherwise one could be smuggled past a proxy. `COTERIE_FUZZ_INPUTS` sets how many inputs there are, and
`COTERIE_FUZZ_SEED` repeats a run. For long runs, add `--timeout 0`.
"""

from __future__ import annotations

import asyncio
import os
import random
from collections import Counter
from contextlib import suppress
from typing import Any
from urllib.parse import unquote

import httptools
import pytest
from gateway_sample import SampleBackend

from coterie.gateway import GatewayConfig, connection, create_asgi
from coterie.gateway.server import Connections

INPUTS = int(os.environ.get("COTERIE_FUZZ_INPUTS", "5000"))
SEED = int(os.environ.get("COTERIE_FUZZ_SEED", random.randrange(1 << 32)))

BODY = b'{"order":{"id":"7","sku":"a","quantity":1}}'
POST = b"POST /Shop/buy HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\n"
REQUESTS = [
    POST + b"Content-Length: %d\r\n\r\n%b" % (len(BODY), BODY),
    POST + b"Transfer-Encoding: chunked\r\n\r\n%x;a=b\r\n%b\r\n0\r\nA: b\r\n\r\n" % (len(BODY), BODY),
    b"POST /Shop/count HTTP/1.1\r\nHost: localhost\r\nAccept: text/event-stream\r\n\r\n",
    b"HEAD http://localhost/healthz?a=%20 HTTP/1.1\r\nHost: localhost\r\n\r\n",
    b"OPTIONS * HTTP/1.0\r\n\r\n",
    (
        b"GET /topics/a HTTP/1.1\r\nHost: localhost\r\nConnection: upgrade\r\nUpgrade: websocket\r\n"
        b"Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\r\n"
    ),
]
HEADERS = (
    b"Content-Length: 5|Transfer-Encoding: chunked|Expect: 100-continue|Connection: close|Upgrade: h2c|"
    b"Host: [::1]:80|Origin: http://localhost|Authorization: Bearer a.b.c|Cookie: a=b|Coterie-Timeout: 1.5|"
    b'Idempotency-Key: "a"|Content-Encoding: gzip|Last-Event-ID: 0|Sec-WebSocket-Protocol: a, b|'
    b"traceparent: 00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"
).split(b"|")
TOKENS = [
    *b'\r|\n|\r\n| |\t|\0|\xff|,|;|:|"|[|%|%ff|-|+|0x|nan|e999|\\ud800|CONNECT|'.split(b"|"),
    b"9" * 30,
    b"[" * 1100,
]


def mutated(rng: random.Random) -> bytes:
    data = bytearray(b"".join(rng.choices(REQUESTS, k=rng.choice((1, 1, 2)))))
    for header in rng.choices(HEADERS, k=rng.randrange(3)):
        data = data.replace(b"\r\n", b"\r\n%b\r\n" % header, 1)
    for _ in range(rng.randint(1, 3)):
        at, other = rng.randrange(len(data) + 1), rng.randrange(len(data) + 1)
        piece = rng.choice((rng.choice(TOKENS), rng.randbytes(1), data[other : other + rng.randrange(30)]))
        data[at : at + rng.choice((0, 0, 1, 4))] = piece
    return bytes(data)


class Transport(asyncio.Transport):
    """Drops what is written to it."""

    closed = False

    def close(self) -> None:
        self.closed = True

    def is_closing(self) -> bool:
        return self.closed

    def write(self, data: Any = None) -> None: ...

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        return default

    def can_write_eof(self) -> bool:
        return True

    abort = write_eof = close
    pause_reading = resume_reading = write


class Fuzzer:
    def __init__(self) -> None:
        config = GatewayConfig(max_head_bytes=1024)
        self.gateway = create_asgi(SampleBackend(), config)
        self.shared = Connections(config, self.app)
        self.statuses: Counter[int] = Counter()
        self.seen: list[tuple[str, list[Any]]] = []

    async def app(self, scope: Any, receive: Any, send: Any) -> None:
        """Run the gateway, and record what it receives and how it answers."""
        received: list[Any] = []
        self.seen.append((scope["method"], received))

        async def receiving() -> Any:
            received.append(await receive())
            return received[-1]

        async def sending(message: Any) -> None:
            if "status" in message:
                self.statuses[message["status"]] += 1
            await send(message)

        await self.gateway(scope, receiving, sending)

    async def through_h11(self, *packets: bytes) -> list[tuple[str, bytes | None]]:
        """Return the method of each request, and its body if the gateway has read all of it."""
        self.seen.clear()
        http, transport = connection.HttpConnection(self.shared), Transport()
        http.connection_made(transport)
        for packet in packets:
            if packet and not transport.closed:
                http.get_buffer(-1)[: len(packet)] = packet
                http.buffer_updated(len(packet))
            for _ in range(4):
                if self.shared.tasks:
                    await asyncio.sleep(0)
        http.connection_lost(None)
        await asyncio.gather(*self.shared.tasks)
        return [
            (
                method,
                b"".join(part.get("body", b"") for part in parts)
                if any(part.get("more_body") is False for part in parts)
                else None,
            )
            for method, parts in self.seen
        ]

    async def through_httptools(self, data: bytes) -> list[tuple[str, bytes]]:
        """Return the method and the body of each request, which the gateway gets as it does under uvicorn."""
        requests = Httptools(data).requests
        for scope, body in requests:
            messages: asyncio.Queue[Any] = asyncio.Queue()
            messages.put_nowait({"type": "http.request", "body": body})
            await self.app(scope, messages.get, asyncio.Queue().put)
        return [(scope["method"], body) for scope, body in requests]


class Httptools:
    """The requests that httptools finds before the first error or upgrade."""

    def __init__(self, data: bytes) -> None:
        self.requests: list[tuple[dict[str, Any], bytes]] = []
        self.parser = httptools.HttpRequestParser(self)
        with suppress(httptools.HttpParserError, httptools.HttpParserUpgrade):
            self.parser.feed_data(data)

    def on_message_begin(self) -> None:
        self.scope, self.body = {"type": "http", "headers": []}, b""

    def on_url(self, target: bytes) -> None:
        url = httptools.parse_url(target)
        self.scope |= {"path": unquote(url.path), "raw_path": url.path, "query_string": url.query or b""}

    def on_header(self, name: bytes, value: bytes) -> None:
        self.scope["headers"].append((name.lower(), value))

    def on_body(self, part: bytes) -> None:
        self.body += part

    def on_message_complete(self) -> None:
        if not self.parser.should_upgrade():
            line = {
                "method": self.parser.get_method().decode(),
                "http_version": self.parser.get_http_version(),
            }
            self.requests.append((self.scope | line, self.body))


async def fuzz(inputs: int, seed: int, caplog: pytest.LogCaptureFixture) -> None:
    rng, fuzzer, compared = random.Random(seed), Fuzzer(), 0
    for _ in range(inputs):
        data = mutated(rng)
        cut = rng.randrange(2 * len(data) + 1)
        try:
            ours = await fuzzer.through_h11(data[:cut], data[cut:])
            for our, their in zip(ours, await fuzzer.through_httptools(data), strict=False):
                assert our in {their, (their[0], None)}, "the parsers disagree"
                compared += 1
            assert not caplog.records, caplog.text
            assert not fuzzer.statuses[500]
            assert not fuzzer.gateway.running
        except Exception as error:
            error.add_note(f"COTERIE_FUZZ_SEED={seed}: {data[:cut]!r} and then {data[cut:]!r}")
            raise
    print(f"{inputs} inputs, {fuzzer.shared.malformed} malformed, {compared} compared: {fuzzer.statuses}")
    assert min(compared, fuzzer.statuses[200], fuzzer.shared.malformed) > inputs / 50


def test_mutated_requests_do_no_harm(caplog: pytest.LogCaptureFixture) -> None:
    asyncio.run(fuzz(INPUTS, SEED, caplog))  # Async tests have a time limit that cannot be lifted.


async def test_a_broken_parser_is_caught(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    add_body = connection._Request.add_body
    monkeypatch.setattr(connection._Request, "add_body", lambda *args: (add_body(*args), add_body(*args)))
    with pytest.raises(AssertionError, match="the parsers disagree"):
        await fuzz(1000, 0, caplog)
