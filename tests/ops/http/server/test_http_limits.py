"""Every bound, met on a raw socket; after each one the server still answers."""

import asyncio
import json
from collections.abc import AsyncIterator

import httpx
import pytest
from ops.http.server.gateway_sample import Raw, Sample, Serve, eventually

from coterie._ops.http import HttpServer

pytestmark = [pytest.mark.ci, pytest.mark.usefixtures("each_parser")]


@pytest.fixture
async def tight(serve: Serve) -> AsyncIterator[HttpServer]:
    server = await serve(
        max_body_bytes=1000, max_head_bytes=2000, head_timeout_s=1.0, body_timeout_s=0.3, keep_alive_s=1
    )
    yield server
    assert await _alive(server)


async def _alive(server: HttpServer) -> bool:
    async with httpx.AsyncClient(verify=False) as client:
        return (await client.get(f"http://{server.address}/healthz")).status_code == 200


async def test_a_body_over_the_limit_gets_413(tight: HttpServer, sample: Sample) -> None:
    for size, status in ((1000, 400), (1001, 413), (7000, 413), (500_000, 413)):
        raw = await Raw.connect(tight)
        raw.post("/Shop/buy", b"x" * size)
        got, headers, body = await raw.reply()
        assert got == status, size
        if status == 413:
            assert json.loads(body)["code"] == "too_large"
            assert headers["connection"] == "close"
        await raw.close()


async def test_a_chunked_body_over_the_limit_gets_413(tight: HttpServer) -> None:
    raw = await Raw.connect(tight)
    raw.post("/Shop/buy", headers="Transfer-Encoding: chunked\r\n")
    for _ in range(20):
        raw.writer.write(b"40\r\n" + b" " * 64 + b"\r\n")
        await raw.writer.drain()
    raw.writer.write(b"0\r\n\r\n")
    status, _, body = await raw.reply()
    assert (status, json.loads(body)["code"]) == (413, "too_large")
    await raw.close()


@pytest.mark.nightly
async def test_an_endless_body_is_cut_off(tight: HttpServer) -> None:
    raw = await Raw.connect(tight)
    raw.post("/Shop/buy", headers="Transfer-Encoding: chunked\r\n")
    sending = asyncio.create_task(_send_for_ever(raw))
    with pytest.raises(ConnectionError):
        await sending
    await raw.close()


async def _send_for_ever(raw: Raw) -> None:
    while True:
        raw.writer.write(b"1000\r\n" + b" " * 4096 + b"\r\n")
        await raw.writer.drain()
        await asyncio.sleep(0)


async def test_expect_continue_is_answered_before_the_body(tight: HttpServer) -> None:
    raw = await Raw.connect(tight)
    raw.writer.write(
        b"POST /Shop/nothing HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Type: application/json\r\n"
        b"Expect: 100-continue\r\nContent-Length: 2\r\n\r\n"
    )
    assert (await raw.reader.readuntil(b"\r\n\r\n")).startswith(b"HTTP/1.1 100")
    raw.writer.write(b"{}")
    assert (await raw.reply())[0] == 200
    raw.writer.write(
        b"POST /Shop/nothing HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Type: application/json\r\n"
        b"Expect: 100-continue\r\nContent-Length: 2000\r\n\r\n"
    )
    assert (await raw.reply())[0] == 413  # Without the client having sent the body.
    await raw.close()


async def test_a_response_without_100_continue_closes_the_connection(tight: HttpServer) -> None:
    # The client may send its next request where this one's body was announced.
    raw = await Raw.connect(tight)
    raw.writer.write(
        b"POST /no/such HTTP/1.1\r\nHost: 127.0.0.1\r\nExpect: 100-continue\r\nContent-Length: 9\r\n\r\n"
    )
    status, headers, _ = await raw.reply()
    assert (status, headers["connection"]) == (404, "close")
    await raw.close()


async def test_a_body_that_never_arrives_gets_408(tight: HttpServer, sample: Sample) -> None:
    raw = await Raw.connect(tight)
    raw.writer.write(
        b"POST /Shop/buy HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Type: application/json\r\n"
        b"Content-Length: 500\r\n\r\n{"
    )
    status, headers, body = await raw.reply()
    assert (status, json.loads(body)["outcome"]) == (408, "not_applied")
    assert headers["connection"] == "close"
    await raw.close()


async def test_the_body_timeout_stops_when_the_body_is_complete(tight: HttpServer) -> None:
    raw = await Raw.connect(tight)
    raw.writer.write(
        b"POST /Shop/hold HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Type: application/json\r\n"
        b"Coterie-Timeout: 0.6\r\nContent-Length: 2\r\n\r\n{"
    )
    await asyncio.sleep(0.15)  # Slow enough for the limit to be watched, and within it.
    raw.writer.write(b"}")
    assert (await raw.reply())[0] == 504
    await raw.close()


async def test_an_incomplete_request_head_over_the_limit_is_refused(tight: HttpServer) -> None:
    for head in (b"GET / HTTP/1.1\r\nHost: 127.0.0.1\r\nX: " + b"x" * 9000, b"GET /" + b"x" * 9000):
        raw = await Raw.connect(tight)
        raw.writer.write(head)
        answer = await raw.rest()
        assert answer.startswith((b"HTTP/1.1 431", b"HTTP/1.1 400"))
        assert b"application/problem+json" in answer
        await raw.close()


async def test_a_complete_request_head_over_the_limit_gets_431(tight: HttpServer) -> None:
    raw = await Raw.connect(tight)
    raw.writer.write(b"GET /healthz HTTP/1.1\r\nHost: 127.0.0.1\r\nX: " + b"x" * 3000 + b"\r\n\r\n")
    status, _, body = await raw.reply()
    assert (status, json.loads(body)["code"]) == (431, "request_header_fields_too_large")
    await raw.close()


async def test_repeated_headers_each_count_towards_the_limit(tight: HttpServer) -> None:
    raw = await Raw.connect(tight)
    raw.writer.write(b"GET /healthz HTTP/1.1\r\nHost: 127.0.0.1\r\n" + b"X: xxxxxxxx\r\n" * 300 + b"\r\n")
    status, _, body = await raw.reply()
    assert (status, json.loads(body)["code"]) == (431, "request_header_fields_too_large")
    await raw.close()


async def test_a_request_head_that_never_completes_times_out(tight: HttpServer) -> None:
    silent, slow, second = [await Raw.connect(tight) for _ in range(3)]
    slow.writer.write(b"POST /Shop/buy HTT")
    second.post("/Shop/nothing")
    assert (await second.reply())[0] == 200
    second.writer.write(b"POST /Shop")
    assert await silent.rest() == b""
    for raw in (slow, second):
        assert (await raw.rest()).startswith(b"HTTP/1.1 408")
    for raw in (silent, slow, second):
        await raw.close()
    await eventually(lambda: not tight._connections())


async def test_an_idle_connection_is_closed(tight: HttpServer) -> None:
    raw = await Raw.connect(tight)
    raw.post("/Shop/nothing")
    await raw.reply()
    assert await raw.rest() == b""
    await raw.close()


async def test_the_last_chunk_does_not_start_the_timeout_of_the_next_head(serve: Serve) -> None:
    server = await serve(head_timeout_s=1.0, keep_alive_s=1)
    raw = await Raw.connect(server)
    raw.post("/Shop/nothing", b"2\r\n{}\r\n", headers="Transfer-Encoding: chunked\r\n")
    await eventually(lambda: server.gateway.running == 1)
    raw.writer.write(b"0\r\n\r\n")
    assert (await raw.reply())[0] == 200
    assert await raw.rest() == b""
    await raw.close()


async def test_a_peer_that_reads_nothing_does_not_keep_its_connection(serve: Serve, sample: Sample) -> None:
    server = await serve(stall_timeout_s=1.0, keep_alive_s=1)
    raw = await Raw.connect(server)
    raw.writer.transport.pause_reading()
    raw.reader._limit = 1
    body = json.dumps(
        {
            "when": "2026-01-02T03:04:05Z",
            "key": "6ba7b810-9dad-11d1-80b4-00c04fd430c8",
            "anything": "x" * 900_000,
        }
    ).encode()
    for _ in range(20):
        raw.post("/Shop/everything", body)
    await eventually(lambda: not server._connections())
    raw.writer.transport.abort()


async def test_connections_over_the_limit_are_refused(serve: Serve) -> None:
    server = await serve(max_connections=2)
    kept = [await Raw.connect(server) for _ in range(2)]
    for raw in kept:
        raw.post("/Shop/nothing")
        assert (await raw.reply())[0] == 200
    third = await Raw.connect(server)
    third.post("/Shop/nothing")
    status, headers, body = await third.reply()
    assert (status, headers["retry-after"], headers["connection"]) == (503, "1", "close")
    assert json.loads(body)["code"] == "overloaded"
    await kept[0].close()
    await third.close()
    await eventually(lambda: len(server._connections()) == 1)
    again = await Raw.connect(server)
    again.post("/Shop/nothing")
    assert (await again.reply())[0] == 200
    for raw in (again, kept[1]):
        await raw.close()


@pytest.mark.parametrize("limit", ["max_requests", "max_connections"])
async def test_health_checks_are_answered_whatever_the_load(serve: Serve, sample: Sample, limit: str) -> None:
    server = await serve(**{limit: 1})
    busy = await Raw.connect(server)
    busy.post("/Shop/hold")
    await sample.shop.entered.wait()
    silent = [await Raw.connect(server) for _ in range(5)]
    async with httpx.AsyncClient(base_url=f"http://{server.address}", timeout=None, verify=False) as client:
        paths = ("/healthz", "/readyz", "/metrics")
        assert [(await client.get(path)).status_code for path in paths] == [200, 200, 503]
    sample.shop.release.set()
    assert (await busy.reply())[0] == 200
    for raw in (busy, *silent):
        await raw.close()


async def test_requests_over_the_limit_are_refused_as_overloaded(serve: Serve, sample: Sample) -> None:
    server = await serve(max_requests=1)
    first, second = [await Raw.connect(server) for _ in range(2)]
    first.post("/Shop/hold")
    await sample.shop.entered.wait()
    second.post("/Shop/nothing")
    status, headers, body = await second.reply()
    assert (status, json.loads(body)["code"], headers["retry-after"]) == (503, "overloaded", "1")
    sample.shop.release.set()
    assert (await first.reply())[2] == b'"released"'
    second.post("/Shop/nothing")
    assert (await second.reply())[0] == 200
    for raw in (first, second):
        await raw.close()


async def test_pipelined_requests_are_answered_in_order(tight: HttpServer) -> None:
    raw = await Raw.connect(tight)
    for number in range(20):
        raw.post("/Shop/buy", b'{"order":{"id":"%d","sku":"a","quantity":1}}' % number)
    for number in range(20):
        assert (await raw.reply())[2] == b'"receipt-%d"' % number
    await raw.close()


async def test_an_endless_pipelined_request_head_gets_431(tight: HttpServer, sample: Sample) -> None:
    raw = await Raw.connect(tight)
    raw.post("/Shop/hold")
    await sample.shop.entered.wait()
    raw.writer.write(b"POST /" + b"x" * 50_000)
    sample.shop.release.set()
    assert (await raw.reply())[2] == b'"released"'
    assert (await raw.rest()).startswith(b"HTTP/1.1 431")
    await raw.close()


@pytest.mark.parametrize(
    "garbage",
    [
        b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03",
        b"GET\r\n\r\n",
        b"GET / HTTP/9.9\r\n\r\n",
        b"GET / HTTP/1.1\r\nHost : x\r\n\r\n",
        b"\x00" * 100,
        b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n",
        b"POST /Shop/buy HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Length: -5\r\n\r\n",
        b"POST /Shop/buy HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Length: 5\r\nContent-Length: 6\r\n\r\nhello!",
        b"POST /Shop/buy HTTP/1.1\r\nHost: 127.0.0.1\r\nTransfer-Encoding: chunked\r\n\r\nzz\r\n",
        b"GET http://[/ HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n",
        b"CONNECT 127.0.0.1:1 HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n",
        b"HEAD http://[/ HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n",
        "GET /ü HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n".encode(),
    ],
)
async def test_input_that_is_not_http_gets_an_error(
    tight: HttpServer, garbage: bytes, caplog: pytest.LogCaptureFixture
) -> None:
    raw = await Raw.connect(tight)
    raw.writer.write(garbage)
    raw.writer.write_eof() if garbage[:1] == b"\x00" else None
    first = await raw.reader.read(12)
    assert first == b"" or first[9:10] == b"4", first
    await raw.close()
    assert not caplog.records


async def test_the_answer_to_garbage_is_not_lost_in_a_reset(tight: HttpServer) -> None:
    raw = await Raw.connect(tight)
    for _ in range(300):  # A client that sends all that it has before it reads.
        raw.writer.write(b"\x00" * 4096)
        await raw.writer.drain()
        await asyncio.sleep(0)
    status, headers, _ = await raw.reply()
    assert status in {400, 431}  # The parser in Python waits for the end of the line.
    assert headers["content-type"] == "application/problem+json"
    await raw.close()


async def test_an_upgrade_is_ignored(tight: HttpServer) -> None:
    raw = await Raw.connect(tight)
    upgrade = "Connection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Key: eA==\r\n"
    raw.writer.write(f"GET /healthz HTTP/1.1\r\nHost: 127.0.0.1\r\n{upgrade}\r\n".encode())
    assert (await raw.reply())[0] == 200
    await raw.close()


async def test_nothing_is_read_after_a_request_for_an_upgrade(raw: Raw) -> None:
    # The parser in C drops the second head, and would take the body that follows for a request.
    raw.writer.write(
        b"GET /healthz HTTP/1.1\r\nHost: 127.0.0.1\r\nConnection: upgrade\r\nUpgrade: h2c\r\n\r\n"
        b"POST /Shop/buy HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Length: 200\r\n\r\n"
    )
    assert (await raw.reply())[1]["connection"] == "close"
    raw.post("/Shop/nothing")
    assert await raw.rest() == b""


async def test_a_chunked_body_and_an_unread_one_keep_the_connection(raw: Raw) -> None:
    raw.post("/Shop/nothing", b"2\r\n{}\r\n0\r\n\r\n", headers="Transfer-Encoding: chunked\r\n")
    assert (await raw.reply())[0] == 200
    raw.post("/no/such", b" " * 900_000)
    assert (await raw.reply())[0] == 404
    raw.post("/Shop/nothing")
    assert (await raw.reply())[0] == 200


async def test_a_body_that_turns_malformed_after_its_call_has_begun_gets_400(
    serve: Serve, caplog: pytest.LogCaptureFixture
) -> None:
    server = await serve(body_timeout_s=3600)
    raw = await Raw.connect(server)
    raw.post("/Shop/nothing", b"1\r\n{\r\n", headers="Transfer-Encoding: chunked\r\n")
    await eventually(lambda: server.gateway.running == 1)
    raw.writer.write(b"zz\r\n")
    assert (await raw.reply())[0] == 400
    await eventually(lambda: server.gateway.running == 0)
    assert (server._shared.malformed, caplog.records) == (1, [])
    await raw.close()


@pytest.mark.parametrize(
    "start",
    [
        b"GET / HTTP/1.1\r\n",
        b"POST /Shop/buy HTTP/1.1\r\nHost: 127.0.0.1\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n",
    ],
    ids=["head", "trailers"],
)
async def test_header_lines_that_together_exceed_the_limit_get_431(serve: Serve, start: bytes) -> None:
    raw = await Raw.connect(await serve(head_timeout_s=3600, body_timeout_s=3600))
    raw.writer.write(start + b"X: %b\r\n" % (b"x" * 8000) * 10)
    assert (await raw.reply())[0] == 431
    await raw.close()


@pytest.mark.nightly
async def test_a_client_that_pipelines_far_ahead_has_to_wait(
    server: HttpServer, raw: Raw, sample: Sample
) -> None:
    raw.post("/Shop/hold")
    for _ in range(20):
        raw.post("/Shop/nothing", b"{}" + b" " * 30_000)
    await sample.shop.entered.wait()
    await eventually(lambda: not server._connections()[0].transport.is_reading())
    sample.shop.release.set()
    assert [(await raw.reply())[0] for _ in range(21)] == [200] * 21


async def test_a_probe_that_closes_its_side_at_once_is_answered(raw: Raw) -> None:
    raw.writer.write(b"GET /healthz HTTP/1.0\r\nHost: 127.0.0.1\r\n\r\n")
    raw.writer.write_eof()
    assert (await raw.rest()).startswith(b"HTTP/1.1 200")
