"""How a listener's end takes what came in one read: in portions, in order, and only while it is read."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import msgspec
import pytest

from coterie._core.codec.frames import PREFIX, FrameSplitter
from coterie._core.engines.common.calls import CallReply, CallRequest, Cancel
from coterie._core.ports.wire import Handlers
from coterie._core.ports.wire import Request as PortRequest
from coterie._core.system import SystemEntropy
from coterie.peers.tcp import TcpWire, WireConfig
from coterie.peers.tcp.listener import AcceptedConnection, TcpListener
from coterie.peers.tcp.messages import MAGIC, MAX_MESSAGES, VERSION, Hello, decode, encode

pytestmark = pytest.mark.ci


class Line:
    """A transport that keeps what is written to it."""

    def __init__(self) -> None:
        self.written: list[bytes] = []
        self.reading = True

    def write(self, data: bytes) -> None:
        self.written.append(data)

    def messages(self) -> list[Any]:
        splitter = FrameSplitter(1 << 30)
        frames = (frame for data in self.written for frame in splitter.feed(data))
        return [message for frame in frames for message in decode(frame)]

    def pause_reading(self) -> None:
        self.reading = False

    def resume_reading(self) -> None:
        self.reading = True

    def get_extra_info(self, name: str) -> None:
        return None

    def set_write_buffer_limits(self, high: int) -> None:
        pass

    def get_write_buffer_size(self) -> int:
        return 0

    def is_closing(self) -> bool:
        return False

    def close(self) -> None:
        pass


def framed(*messages: Any) -> bytes:
    frame = encode(messages)
    return PREFIX.pack(len(frame)) + frame


async def no_stream(request: PortRequest) -> AsyncIterator[bytes]:
    raise AssertionError
    yield b""


class Answering:
    """An accepted connection whose handler notes what it was asked, and answers at once."""

    def __init__(self) -> None:
        self.asked: list[int] = []
        handlers = Handlers(request=self.answer, stream=no_stream)  # type: ignore[arg-type]
        listener = TcpListener(WireConfig(), handlers)
        self.line = Line()
        self.connection = AcceptedConnection(listener, b"n" * 16)
        self.connection.connection_made(self.line)  # type: ignore[arg-type]
        self.connection.data_received(framed(Hello(MAGIC, VERSION, b"n" * 16)))
        self.line.written.clear()

    async def answer(self, request: PortRequest) -> bytes:
        self.asked.append(msgspec.msgpack.decode(request.body))
        return msgspec.msgpack.encode(self.asked[-1])

    def ask(self, *numbers: int) -> None:
        body = msgspec.msgpack.encode
        self.connection.data_received(framed(*(CallRequest(n, "x", None, body(n)) for n in numbers)))


@asynccontextmanager
async def answering() -> AsyncIterator[Answering]:
    end = Answering()
    yield end
    end.connection.connection_lost(None)


async def turns(count: int) -> None:
    for _ in range(count):
        await asyncio.sleep(0)


async def test_the_first_responses_are_sent_before_the_last_requests_are_processed() -> None:
    async with answering() as end:
        end.ask(*range(500))
        assert len(end.line.messages()) == len(end.asked)
        assert 0 < len(end.line.messages()) <= len(end.asked) < 500
        await turns(20)
        assert end.asked == list(range(500))
        assert [message.id for message in end.line.messages()] == list(range(500))


async def test_a_handler_is_started_at_once() -> None:
    async with answering() as end:
        end.ask(7)
        assert end.asked == [7]
        await turns(10)
        assert [message.id for message in end.line.messages()] == [7]


async def test_a_call_that_is_cancelled_at_once_leaves_nothing_behind() -> None:
    async with answering() as end:
        end.connection.data_received(framed(CallRequest(7, "x", None, b"\x07"), Cancel(7)))
        await turns(10)
        assert end.asked == [7]
        assert [message.id for message in end.line.messages()] == [7]
        assert not end.connection.served


async def test_requests_that_arrive_during_a_backlog_are_processed_in_order() -> None:
    async with answering() as end:
        end.ask(*range(100))
        end.ask(*range(100, 103))
        await turns(10)
        assert end.asked == list(range(103))


async def test_no_request_is_processed_for_a_peer_that_does_not_read() -> None:
    async with answering() as end:
        end.ask(*range(100))
        end.connection.pause_writing()
        taken = len(end.asked) + len(end.connection.served)  # Without eager tasks, none has started yet.
        assert taken < 100
        await turns(10)
        end.ask(100)  # A chunk that was on its way already.
        await turns(10)
        assert len(end.asked) == taken
        assert not end.line.reading
        end.connection.resume_writing()
        await turns(10)
        assert end.asked == list(range(101))
        assert end.line.reading


async def test_buffered_requests_of_a_lost_connection_are_dropped() -> None:
    async with answering() as end:
        end.ask(*range(100))
        taken = len(end.asked)
        end.connection.connection_lost(None)
        await turns(10)
        assert len(end.asked) == taken


async def test_many_answers_at_once_need_more_than_one_frame() -> None:
    async with answering() as end:
        for number in range(3 * MAX_MESSAGES):
            end.connection.send(CallReply(number, b"\x01"))
        await turns(1)
        assert [message.id for message in end.line.messages()] == list(range(3 * MAX_MESSAGES))


async def test_responses_too_large_for_one_frame_are_sent_in_several() -> None:
    async with answering() as end:
        body = b"x" * 16_000
        for number in range(1500):
            end.connection.send(CallReply(number, body), len(body))
        await turns(1)
        assert [message.id for message in end.line.messages()] == list(range(1500))


@pytest.mark.nightly
async def test_large_bodies_both_ways_at_once_do_not_stop_each_other() -> None:
    """Each end writes more than fits between them. If both stopped reading for that, none would go on."""

    async def echo(request: PortRequest) -> bytes:
        return bytes(request.body)

    config = WireConfig(write_buffer_bytes=65_536, stall_s=5)
    wire = TcpWire(entropy=SystemEntropy(), config=config)
    listener = await wire.listen("127.0.0.1:0", Handlers(request=echo, stream=no_stream))  # type: ignore[arg-type]
    channel = wire.connect(listener.address)
    body = msgspec.msgpack.encode(b"x" * 4_000_000)
    replies = await asyncio.gather(*(channel.request("echo", body, timeout_s=30) for _ in range(24)))
    assert all(len(reply) == len(body) for reply in replies)
    await wire.close()
