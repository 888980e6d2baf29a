"""What the suite needs to know about the wire under test, and the handlers that it calls."""

import asyncio
from collections import Counter
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from contextlib import aclosing, asynccontextmanager
from typing import Any, Protocol, cast

import msgspec

from coterie._core.ports.wire import Channel, Failure, Handlers, Listener, Request, Wire
from coterie.errors import Outcome

from ..suite import HANG_S, Violation, eventually


def encoded(value: object) -> bytes:
    """Encode a value as a msgpack message body."""
    return msgspec.msgpack.encode(value)


def decoded(body: bytes) -> Any:
    """Decode a msgpack message body."""
    return msgspec.msgpack.decode(body)


async def call(channel: Channel, target: str, value: object = None, *, timeout_s: float = HANG_S) -> Any:
    """Send a request whose body is `value`, and return the value of the reply."""
    return decoded(await channel.request(target, encoded(value), timeout_s=timeout_s))


class WireFixture(Protocol):
    """The wires of several nodes that can reach each other, all closed when the fixture ends."""

    @property
    def wire(self) -> Wire:
        """The wire of the first node, which is the server in most checks."""
        ...

    async def connect(self) -> Wire:
        """Return the wire of another node."""
        ...

    @property
    def free_address(self) -> str:
        """An address that stands for any free one, such as `127.0.0.1:0`."""
        ...

    @property
    def framed(self) -> bool:
        """Whether the wire sends bytes, so that a peer can send malformed ones."""
        ...

    async def garble(self, address: str, data: bytes) -> None:
        """Connect to `address`, send `data`, and return when the other end has closed the connection.

        Only called when `framed` is true.
        """
        ...


def framed(fixture: WireFixture) -> bool:
    """Whether malformed bytes can reach the wire at all."""
    return fixture.framed


class Service:
    """A test server that records its requests. A request's target selects a behaviour, such as `fail`."""

    def __init__(self) -> None:
        self.requests: list[Request] = []
        self.seen: Counter[object] = Counter()
        """How often a handler started with each body."""
        self.running: int = 0
        self.cancelled: int = 0
        """How many handlers were cancelled, or closed before their end."""
        self.produced: int = 0
        """How many items the streams have handed to the wire."""
        self.release: asyncio.Event = asyncio.Event()
        self.datagrams: list[tuple[object, str]] = []

    @property
    def handlers(self) -> Handlers:
        return Handlers(request=self._request, stream=self._stream, datagram=self._datagram)

    def record(self, request: Request) -> Any:
        """Record that a request has reached its handler, and return its decoded body."""
        self.requests.append(request)
        value = decoded(request.body)
        if isinstance(value, (int, str, bytes, type(None))):
            self.seen[value] += 1
        else:
            self.seen[repr(value)] += 1
        return value

    async def _request(self, request: Request) -> bytes:
        value = self.record(request)
        self.running += 1
        try:
            return encoded(await self._respond(request.target, value))
        except asyncio.CancelledError:
            self.cancelled += 1
            raise
        finally:
            self.running -= 1

    async def _respond(self, target: str, value: Any) -> object:
        match target:
            case "wait":
                await self.release.wait()
            case "turns":  # as many turns of the loop as the value says
                for _ in range(value):
                    await asyncio.sleep(0)
            case "fail":
                raise Failure(
                    "conflict",
                    "the message",
                    hint="the hint",
                    outcome=Outcome.NOT_APPLIED,
                    detail=encoded(value),
                    traceback="the traceback",
                )
            case "bug":
                raise ZeroDivisionError("a bug")
            case "cancel":
                raise asyncio.CancelledError
            case "grow":
                return b"x" * value
        return value

    async def _stream(self, request: Request) -> AsyncGenerator[bytes]:
        value = self.record(request)
        self.running += 1
        complete = False
        try:
            for index in range(value if isinstance(value, int) else 0):
                self.produced += 1
                yield encoded(index)
            match request.target:
                case "wait":
                    await self.release.wait()
                case "fail":
                    raise Failure("not_found", "the stream broke", detail=encoded(value))
                case "bug":
                    raise ZeroDivisionError("a bug")
                case "large":
                    for index in range(8):
                        yield encoded(bytes([index]) * 1_000_000)
            complete = True
        except Exception:
            complete = True
            raise
        finally:
            self.running -= 1
            if not complete:
                self.cancelled += 1

    def _datagram(self, body: bytes, peer: str) -> None:
        self.datagrams.append((decoded(body), peer))

    async def wait_running(self, count: int) -> None:
        """Wait until `count` handlers run."""
        await self._wait(lambda: self.running == count, f"{count} handlers run")

    async def wait_cancelled(self, count: int = 1) -> None:
        """Wait until `count` handlers have been cancelled."""
        await self._wait(lambda: self.cancelled == count, f"{count} handlers are cancelled")

    async def _wait(self, condition: Callable[[], bool], what: str) -> None:
        try:
            async with asyncio.timeout(HANG_S):
                while not condition():  # noqa: ASYNC110 - the handlers tell nobody
                    await asyncio.sleep(0.001)
        except TimeoutError:
            state = f"{self.running} run, {self.cancelled} were cancelled"
            raise Violation(f"{what}: not so even after {HANG_S} s ({state})") from None


@asynccontextmanager
async def connected(fixture: WireFixture) -> AsyncIterator[tuple[Service, Listener, Channel]]:
    """Listen on the first node and connect from a second."""
    service = Service()
    listener = await fixture.wire.listen(fixture.free_address, service.handlers)
    client = await fixture.connect()
    channel = client.connect(listener.address)
    try:
        yield service, listener, channel
    finally:
        await channel.close()
        await listener.close()


async def gather_items(stream: AsyncIterator[bytes], *, most: int | None = None) -> list[object]:
    """Return the values of a stream: all, or the first `most`."""
    items: list[object] = []
    async with asyncio.timeout(HANG_S):
        while most is None or len(items) < most:
            try:
                items.append(decoded(await anext(stream)))
            except StopAsyncIteration:
                break
    return items


async def leave(stream: AsyncIterator[bytes]) -> None:
    """Leave a stream early. The port promises `aclose`, which the type `AsyncIterator` does not name."""
    async with aclosing(cast("AsyncGenerator[bytes]", stream)):
        pass


async def wait_pending(count: int, channel: Channel, listener: Listener) -> None:
    """Wait until both ends have `count` calls in flight. The listener's count may lag behind its reply."""

    async def has_count() -> bool:
        return channel.pending == listener.pending == count

    await eventually(has_count, f"{count} calls are under way")
