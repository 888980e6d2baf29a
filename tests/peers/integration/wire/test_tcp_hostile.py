"""Peers that break the protocol: their own connection ends, with a reason, and all others live on."""

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import pytest
from wire_tools import Raw, Wires, call, eventually, framed, packed

from coterie._core.codec.frames import PREFIX
from coterie._core.engines.common.calls import (
    CallReply,
    CallRequest,
    Cancel,
    Credit,
    Datagram,
    End,
    ErrorReply,
    Goodbye,
    Refusal,
    StreamItem,
)
from coterie.errors import TooLarge, Unavailable
from coterie.peers.tcp.config import WireConfig
from coterie.peers.tcp.messages import (
    MAGIC,
    MAX_MESSAGES,
    VERSION,
    Hello,
    KeyProof,
    Ping,
    Pong,
    Reject,
    Welcome,
    encode,
)

pytestmark = pytest.mark.ci

ONE = b"\x01"


@pytest.fixture
async def good(wires: Wires) -> AsyncIterator[Any]:
    """A good caller whose call is under way all the time; it must be answered in the end."""
    await wires.listen()
    channel = wires.channel()
    waiting = asyncio.ensure_future(call(channel, "kept", "wait"))
    await eventually(lambda: wires.answers.started == 1)
    yield channel
    assert await call(channel, "new") == "new"
    wires.answers.release.set()
    assert await waiting == "kept"


async def reason(raw: Raw) -> str:
    """Return why the listener has closed the connection."""
    messages = await raw.rest()
    assert messages, "closed without a word"
    last = messages[-1]
    assert isinstance(last, Reject)
    return f"{last.code}: {last.message}"


GARBAGE = [
    b"GET / HTTP/1.1\r\nHost: x\r\n\r\n",
    b"\xff" * 8,
    b"\x16\x03\x01\x02\x00" + b"\x01" * 600,
    b"\x00\x00\x00\x00",
    b"\x00\x00\x00\x01\xc1",
    b"\x00\x00\x00\x02\x90\x90",
    PREFIX.pack(5000) + b"x" * 5000,
]


@pytest.mark.parametrize("data", GARBAGE, ids=range(len(GARBAGE)))
@pytest.mark.parametrize("greeted", [False, True], ids=["first", "later"])
async def test_garbage_bytes_are_a_protocol_error(
    wires: Wires, good: Any, data: bytes, greeted: bool
) -> None:
    raw = await (wires.raw() if greeted else wires.stranger())
    await raw.write(data)
    assert (await reason(raw)).startswith("protocol_error: ")


BEFORE_THE_HELLO = [
    CallRequest(1, "echo", None, ONE),
    CallRequest(1, "count", None, ONE, None, 5),
    Datagram(b""),
    Ping(),
    KeyProof(b""),
    Welcome(VERSION, b"n" * 16, b""),
    Cancel(1),
]


@pytest.mark.parametrize("message", BEFORE_THE_HELLO, ids=lambda message: type(message).__name__)
async def test_a_message_before_the_hello_is_a_protocol_error(wires: Wires, good: Any, message: Any) -> None:
    raw = await wires.stranger()
    await raw.send(message)
    assert await reason(raw) == "protocol_error: the first message of a peer connection must be a hello"
    assert wires.answers.started == 1


@pytest.mark.parametrize(
    ("hello", "why"),
    [
        (Hello("coteriX", VERSION, b"n" * 16), "the first message of a peer connection must be a hello"),
        (Hello(MAGIC, 2, b"n" * 16), "this node supports only version 1 of the peer protocol, got 2"),
        (Hello(MAGIC, 0, b"n" * 16), "this node supports only version 1 of the peer protocol, got 0"),
        (Hello(MAGIC, VERSION, b"n" * 15), "a nonce must have 16 bytes, got 15"),
        (Hello(MAGIC, VERSION, b""), "a nonce must have 16 bytes, got 0"),
    ],
)
async def test_a_bad_hello_is_a_protocol_error(wires: Wires, good: Any, hello: Hello, why: str) -> None:
    raw = await wires.stranger()
    await raw.send(hello)
    assert await reason(raw) == f"protocol_error: {why}"


async def test_a_hello_may_have_fields_of_a_later_version(wires: Wires, good: Any) -> None:
    raw = await wires.stranger()
    await raw.send(
        packed([[0, MAGIC, VERSION, b"n" * 16, {"more": True}]]), CallRequest(1, "echo", None, ONE)
    )
    assert isinstance(await raw.receive(), Welcome)
    assert await raw.receive() == CallReply(1, ONE)


async def test_an_oversized_hello_is_refused_by_its_length(wires: Wires, good: Any) -> None:
    raw = await wires.stranger()
    await raw.write(PREFIX.pack(4097))
    assert await reason(raw) == "protocol_error: a message frame must have at most 4096 bytes, got 4097"


UNEXPECTED = [
    Hello(MAGIC, VERSION, b"n" * 16),
    Welcome(VERSION, b"n" * 16, b""),
    KeyProof(b""),
    CallReply(1, ONE),
    ErrorReply(1, "c", "m", "", "unknown", b"", ""),
    Refusal(1, "c", "m"),
    StreamItem(1, ONE),
    End(1),
    Goodbye(),
]


@pytest.mark.parametrize("message", UNEXPECTED, ids=lambda message: type(message).__name__)
async def test_a_listener_only_message_from_a_caller_is_a_protocol_error(
    wires: Wires, good: Any, message: Any
) -> None:
    raw = await wires.raw()
    await raw.send(message)
    kind = type(message).__name__
    assert (await reason(raw)) == f"protocol_error: the peer sent an unexpected {kind} message"


MALFORMED = [
    b"",
    b"\xc0",
    b"\x90",
    b"\x80",
    packed([14]),
    packed([[99]]),
    packed([["4", 1, "echo", 0, b""]]),
    packed([[4]]),
    packed([[4, "1", "echo", 0, b""]]),
    packed([[4, 1, b"echo", 0, b""]]),
    packed([[4, 1, "echo", "0", b""]]),
    packed([[4, 1, "echo", 0, 1]]),
    packed([[4, 1, "echo", 0, b"", "metadata"]]),
    packed([[4, 1.5, "echo", 0, b""]]),
    packed([[4, 1, "echo", 0]]),
    packed([[14]] * (MAX_MESSAGES + 1)),
    b"\x91\x95\x04\x01\xa4echo\x00",
    b"\x91\x95\x04\x01\xa4ech\xff\x00\xc4\x00",
    b"\x91\x95\x04\x01\xa4echo\x00\xc4\x00\x01",
    b"\x91\x95\x04\x01\xdb\xff\xff\xff\xffecho",
    b"\xdd\xff\xff\xff\xff",
    b"\x91\x98\x04\x01\xa4echo\x00\xc4\x00\xc0\xc0" + b"\x91" * 500_000,
]


@pytest.mark.parametrize("content", MALFORMED, ids=range(len(MALFORMED)))
async def test_a_malformed_frame_is_a_protocol_error(wires: Wires, good: Any, content: bytes) -> None:
    raw = await wires.raw()
    await raw.send(CallRequest(1, "echo", None, ONE))
    assert await raw.receive() == CallReply(1, ONE)
    await raw.send(content)
    assert (await reason(raw)).startswith("protocol_error: a malformed frame: ")


async def test_an_oversized_frame_is_refused_by_its_length(wires: Wires, good: Any) -> None:
    limit = WireConfig().max_frame_bytes
    raw = await wires.raw()
    await raw.send(Ping())
    assert await raw.receive() == Pong()
    await raw.write(PREFIX.pack(limit + 1))
    assert (
        await reason(raw)
        == f"protocol_error: a message frame must have at most {limit} bytes, got {limit + 1}"
    )


async def test_calls_that_finish_before_a_malformed_frame_are_answered(wires: Wires, good: Any) -> None:
    raw = await wires.raw()
    await raw.send(*(CallRequest(index, "echo", None, ONE) for index in range(100)), b"\xc1")
    *replies, last = await raw.rest()
    assert replies == [CallReply(index, ONE) for index in range(100)]
    assert isinstance(last, Reject)


async def test_requests_sent_one_byte_at_a_time_are_answered(wires: Wires, good: Any) -> None:
    raw = await wires.stranger()
    raw.writer.get_extra_info("socket").setsockopt(6, 1, 1)  # no delay
    calls = [CallRequest(number, "echo", None, ONE) for number in (1, 2)]
    for byte in b"".join(map(framed, (Hello(MAGIC, VERSION, b"n" * 16), *calls))):
        await raw.write(bytes([byte]))
        await asyncio.sleep(0)
    assert isinstance(await raw.receive(), Welcome)
    assert [await raw.receive(), await raw.receive()] == [CallReply(1, ONE), CallReply(2, ONE)]


async def test_a_hello_and_many_requests_sent_at_once_are_answered(wires: Wires, good: Any) -> None:
    raw = await wires.stranger()
    hello = Hello(MAGIC, VERSION, b"n" * 16)
    await raw.send(hello, *(CallRequest(index, "echo", None, ONE) for index in range(1000)))
    assert isinstance(await raw.receive(), Welcome)
    assert [await raw.receive() for _ in range(1000)] == [CallReply(index, ONE) for index in range(1000)]


async def test_reusing_the_id_of_a_call_in_flight_is_a_protocol_error(wires: Wires, good: Any) -> None:
    for second in (CallRequest(1, "wait", None, ONE), CallRequest(1, "count", None, ONE, None, 5)):
        for first in (CallRequest(1, "wait", None, ONE), CallRequest(1, "endless", None, ONE, None, 1)):
            raw = await wires.raw()
            await raw.send(first, second)
            assert "the call 1 is already in flight" in await reason(raw)


async def test_cancelling_a_finished_or_unknown_call_is_ignored(wires: Wires, good: Any) -> None:
    raw = await wires.raw()
    await raw.send(CallRequest(1, "echo", None, ONE))
    assert await raw.receive() == CallReply(1, ONE)
    await raw.send(Cancel(1), Cancel(77), Credit(1, 5), Credit(78, 5))
    await raw.send(CallRequest(1, "echo", None, ONE))
    assert await raw.receive() == CallReply(1, ONE)


@pytest.mark.parametrize("credit", [0, -1, -(2**63)])
async def test_credit_below_one_lets_nothing_through(wires: Wires, good: Any, credit: int) -> None:
    raw = await wires.raw()
    await raw.send(CallRequest(1, "endless", None, ONE, None, credit), Credit(1, -5), Ping())
    assert await raw.receive() == Pong()
    await raw.send(Ping())
    assert await raw.receive() == Pong()
    assert wires.answers.produced <= 1


@pytest.mark.parametrize("credit", [65, 2**63, 2**64 - 1])
async def test_credit_above_the_limit_is_capped(wires: Wires, good: Any, credit: int) -> None:
    raw = await wires.raw()
    for message in (CallRequest(1, "endless", None, ONE, None, credit), Credit(1, credit)):
        await raw.send(message, Ping())
        assert await items_until_pong(raw) <= 64
        await raw.send(Ping())
        assert await items_until_pong(raw) <= 64


async def items_until_pong(raw: Raw) -> int:
    count = 0
    while (message := await raw.receive()) != Pong():
        assert isinstance(message, StreamItem)
        count += 1
    return count


NUMBERS = [0, -1, 2**31, 2**63 - 1, 2**63, 2**64 - 1, -(2**63)]


@pytest.mark.parametrize("number", NUMBERS)
async def test_any_number_as_a_call_id_or_timeout_gets_a_response(
    wires: Wires, good: Any, number: int
) -> None:
    raw = await wires.raw()
    for message in (
        CallRequest(number, "echo", None, ONE),
        CallRequest(1, "echo", number, ONE),
        CallRequest(2, "grow", number, ONE),
        CallRequest(number, "count", number, ONE, None, 5),
    ):
        await raw.send(message)
        answer = await raw.receive()
        assert isinstance(answer, CallReply | ErrorReply | Refusal | StreamItem | Reject)
        if isinstance(answer, Reject):
            raw = await wires.raw()


async def test_the_largest_float_as_a_timeout_does_not_break_the_connection(wires: Wires, good: Any) -> None:
    raw = await wires.raw()
    await raw.send(CallRequest(1, "count", 1e308, ONE, None, 0))  # It waits for credit.
    await raw.send(CallRequest(2, "echo", None, ONE))
    assert await raw.receive() == CallReply(2, ONE)


async def test_a_body_of_the_limit_arrives_and_one_above_does_not(wires: Wires, good: Any) -> None:
    limit = WireConfig().max_body_bytes
    assert await call(good, b"x" * (limit - 5)) == b"x" * (limit - 5)
    for size in (limit - 4, limit * 2):
        with pytest.raises(TooLarge, match=f"at most {limit} bytes"):
            await call(good, b"x" * size)
    with pytest.raises(Exception, match="a message must have at most") as caught:
        await call(good, limit, "grow")
    assert caught.value.code == "too_large"  # type: ignore[attr-defined]
    assert wires.answers.started == 3


async def test_a_request_over_the_body_limit_fails_but_keeps_the_connection(wires: Wires) -> None:
    """The limit of a body is that of the caller; a listener takes any frame within its own limit."""
    await wires.listen(max_body_bytes=1024)
    raw = await wires.raw()
    body = packed(b"x" * 2000)
    await raw.send(CallRequest(1, "echo", None, body))
    answer = await raw.receive()
    assert isinstance(answer, ErrorReply)
    assert answer.code == "too_large"
    await raw.send(Ping())
    assert await raw.receive() == Pong()


async def test_many_calls_at_once_are_refused_beyond_the_limit(wires: Wires) -> None:
    await wires.listen(max_in_flight=10)
    raw = await wires.raw()
    await raw.send(*(CallRequest(index, "wait", None, ONE) for index in range(15)))
    refused = [await raw.receive() for _ in range(5)]
    assert [(m.id, m.code) for m in refused] == [(i, "overloaded") for i in range(10, 15)]  # type: ignore[union-attr]
    assert wires.answers.started == 10
    wires.answers.release.set()
    assert [await raw.receive() for _ in range(10)] == [CallReply(index, ONE) for index in range(10)]


async def test_a_caller_disconnects_from_a_listener_that_breaks_the_protocol(wires: Wires) -> None:
    answers = [b"\xc1", encode([CallRequest(1, "echo", None, ONE)]), b"\x91\x92\x00\x00", b"x" * 5000]

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        raw = Raw(reader, writer)
        wires.raws.append(raw)
        await raw.receive()
        await raw.send(answers[0])
        heard.append(await raw.rest())
        writer.close()

    heard: list[Any] = []
    server = await asyncio.start_server(serve, "127.0.0.1", 0)
    async with server:
        address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
        while answers:
            with pytest.raises(Unavailable, match=r"frame|must be a welcome") as caught:
                await call(wires.channel(address))
            assert caught.value.outcome == "not_applied"
            await eventually(lambda: heard)
            assert isinstance(heard.pop()[-1], Reject)
            answers.pop(0)


async def test_a_handler_whose_error_cannot_be_sent_is_still_answered(wires: Wires) -> None:
    await wires.listen()
    raw = await wires.raw()
    for text in ("a file \udcff", "x" * 20_000_000):
        wires.answers.error = text
        await raw.send(CallRequest(1, "error", None, ONE), CallRequest(2, "error", None, ONE, None, 1))
        for id_ in (1, 2):
            answer = await raw.receive()
            assert isinstance(answer, ErrorReply)
            assert (answer.id, answer.code) == (id_, "remote_error")
            assert answer.message[:3] == text[:3]


async def test_the_text_of_a_peer_is_escaped_in_the_log(
    wires: Wires, caplog: pytest.LogCaptureFixture
) -> None:
    await wires.listen()
    raw = await wires.raw()
    await raw.send(Reject("protocol_error", "bye\nWARNING all is lost\x1b[2J" + "x" * 100_000))
    await raw.rest()
    (record,) = [record for record in caplog.records if record.name == "coterie.wire"]
    text = record.getMessage()
    assert r"the peer closed the connection: bye\nWARNING all is lost\x1b[2Jxxx" in text
    assert text.isprintable()
    assert len(text) < 1000


async def test_the_text_of_a_refusal_is_escaped_for_the_caller(wires: Wires) -> None:
    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        raw = Raw(reader, writer)
        wires.raws.append(raw)
        await raw.receive()
        await raw.send(answers.pop(0))
        if answers:
            await raw.receive()
            await raw.send(answers.pop(0))

    answers: list[Any] = [
        Welcome(VERSION, b"l" * 16, b""),
        Refusal(1, "unavailable", "go\naway\x1b[2J"),
        Reject("protocol_error", "go\naway\x1b[2J"),
    ]
    server = await asyncio.start_server(serve, "127.0.0.1", 0)
    async with server:
        address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
        for _ in range(2):
            with pytest.raises(Unavailable, match=r"go\\naway\\x1b\[2J"):
                await call(wires.channel(address))
        for raw in wires.raws:
            raw.vanish()
