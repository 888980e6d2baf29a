"""A connection that speaks RabbitMQ's stream protocol."""

from __future__ import annotations

import asyncio
import struct
from collections.abc import Callable
from itertools import count
from typing import Self, cast

from ...errors import (
    CoterieError,
    InvalidConfiguration,
    NotFound,
    Outcome,
    PermissionDenied,
    ProtocolError,
    Unavailable,
)
from ...ports.forks import keep_transport_from_children
from ..common.urls import with_latest_login
from ..common.waiters import Waiters
from .config import Address, RabbitConfig
from .protocol import FRAME_BYTES, Chunk, Code, Command, Fields, string, table

__all__ = ["Connection"]

_HEADER = struct.Struct(">IHH")
_RESPONSE = 0x8000
_MAX_RECEIVED_BYTES = 512 * 1024 * 1024
"""A chunk joins the appends of many clients, so it can be much larger than a frame that one of them sends."""
_IDLE_S = 45.0
_HEARTBEAT_S = 60
"""The client never sends a heartbeat: it closes an idle connection before one is due."""
_DENIED: dict[int, str] = {
    Code.NO_MECHANISM: "it does not accept passwords",
    Code.WRONG_LOGIN: "the name or the password is wrong",
    Code.LOOPBACK_ONLY: "this user may only connect from the broker's own machine",
    Code.NO_VIRTUAL_HOST: "the virtual host does not exist, or the user has no access to it",
    Code.ACCESS_REFUSED: "the user needs to configure, write and read all streams with the prefix",
}


class Connection(asyncio.Protocol):
    """Matches responses with requests, and handles frames strictly in the order of their arrival.

    Anything unexpected closes it for good. Calls then raise `Unavailable` with the outcome `not_applied`.
    """

    def __init__(self, config: RabbitConfig, address: Address) -> None:
        self.address = address
        self.closed: str = ""
        """Why the connection is closed; empty while it is open."""
        self.subscriptions: dict[int, Callable[[Chunk], None]] = {}
        self._config = config
        self._loop = asyncio.get_running_loop()
        self._transport: asyncio.Transport | None = None
        self._buffer = bytearray()
        self._numbers = count(1)
        self._responses: dict[int, bytes | None] = {}
        self._frame_bytes = 0
        self._waiters: Waiters[None] = Waiters()
        self._used = self._loop.time()
        self._idle: asyncio.TimerHandle | None = None

    async def open(self) -> Self:
        """Connect and log in. Raises `Unavailable`, `PermissionDenied` or `InvalidConfiguration`."""
        try:
            async with asyncio.timeout(self._config.answer_timeout_s):
                await self._loop.create_connection(lambda: self, *self.address, ssl=self._config.tls)
            await self._handshake()
        except OSError as error:
            self.close(f"cannot be reached: {str(error) or 'no answer'}")
            raise self.unavailable(self.closed) from error
        except BaseException:
            self.close()
            raise
        return self

    async def _handshake(self) -> None:
        latest = with_latest_login(self._config)
        login = f"\0{latest.user}\0{latest.password}".encode()
        await self.call(Command.PEER_PROPERTIES, table({"product": "coterie"}))
        await self.call(Command.SASL_HANDSHAKE, b"")
        await self.call(Command.SASL_AUTHENTICATE, string("PLAIN") + len(login).to_bytes(4) + login)
        await self.expect(lambda: self._frame_bytes > 0)
        if self._frame_bytes < FRAME_BYTES:
            raise InvalidConfiguration(
                f"RabbitMQ at {self.address} limits frames to {self._frame_bytes} bytes",
                hint=f"set stream.frame_max to {FRAME_BYTES} or more",
            )
        self.send(Command.TUNE | _RESPONSE, struct.pack(">II", self._frame_bytes, _HEARTBEAT_S))
        await self.call(Command.OPEN, string(self._config.virtual_host))

    def send(self, command: int, body: bytes) -> None:
        """Send a frame, unless the connection is closed."""
        if self._transport is not None and not self._transport.is_closing():
            self._transport.write(_HEADER.pack(len(body) + 4, command, 1) + body)

    def start(self, command: Command, body: bytes) -> int:
        """Send a request without waiting for its response, and return its correlation id."""
        number = next(self._numbers) % 2**32
        self.send(command, number.to_bytes(4) + body)
        return number

    async def request(self, command: Command, body: bytes) -> Fields:
        """Send a request and return its response."""
        number = self.start(command, body)
        self._responses[number] = None
        try:
            await self.expect(lambda: self._responses[number] is not None)
        finally:
            response = self._responses.pop(number)
        return Fields(response or b"")

    async def call(self, command: Command, body: bytes) -> None:
        """Send a request whose response starts with a code, and raise an error if the broker refuses."""
        self.check((await self.request(command, body)).take("H"))

    def check(self, code: int) -> None:
        """Raise the error that a response code stands for, if any."""
        if code == Code.NO_STREAM:
            raise NotFound("the stream does not exist")
        if code in _DENIED:
            raise PermissionDenied(f"RabbitMQ at {self.address} refuses the user: {_DENIED[code]}")
        if code != Code.OK:
            raise self.unavailable(f"cannot serve the stream at the moment (code {code})")

    async def until(self, condition: Callable[[], bool]) -> None:
        """Return when the frames that have arrived make `condition` true."""
        self._used = self._loop.time()
        while not condition():
            if self.closed:
                raise self.unavailable(self.closed)
            await self._waiters.add(None)

    async def expect(self, condition: Callable[[], bool]) -> None:
        """As `until`, but close the connection if the broker takes too long."""
        timer = self._loop.call_later(self._config.answer_timeout_s, self.close, "does not answer")
        try:
            await self.until(condition)
        finally:
            timer.cancel()

    def unavailable(self, reason: str) -> CoterieError:
        """Return the error for a broker that cannot serve a request."""
        return Unavailable(f"RabbitMQ at {self.address} {reason}", outcome=Outcome.NOT_APPLIED)

    def close(self, reason: str = "was disconnected by the client") -> None:
        """Close the connection and fail everything that waits. Idempotent."""
        self.start(Command.CLOSE, Code.OK.to_bytes(2) + string("OK"))
        self.closed = self.closed or reason
        self.subscriptions.clear()
        self._waiters.wake_all()
        if self._transport is not None and self._idle is not None:
            self._transport.abort()
            self._transport = None
            self._idle.cancel()

    def _close_when_idle(self) -> None:
        if self._loop.time() < self._used + _IDLE_S:
            self._idle = self._loop.call_at(self._used + _IDLE_S, self._close_when_idle)
        else:
            self.close()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)
        self._idle = self._loop.call_later(_IDLE_S, self._close_when_idle)
        keep_transport_from_children(transport)

    def connection_lost(self, exc: Exception | None) -> None:
        self.close("closed the connection" + (f": {exc}" if exc else ""))

    def data_received(self, data: bytes) -> None:
        buffer = self._buffer
        buffer += data
        while len(buffer) >= _HEADER.size and not self.closed:
            size, key, _ = _HEADER.unpack_from(buffer)
            if size > _MAX_RECEIVED_BYTES:
                self.close("does not speak the stream protocol")
            if len(buffer) < size + 4:
                break
            body = bytes(buffer[_HEADER.size : size + 4])
            del buffer[: size + 4]
            try:
                self._received(key, body)
            except (ProtocolError, struct.error, IndexError) as error:
                self.close(f"sent an invalid frame: {error}")
        self._waiters.wake_all()

    def _received(self, key: int, body: bytes) -> None:
        if key == Command.DELIVER:
            if body[0] in self.subscriptions:
                self.subscriptions[body[0]](Chunk(body[1:]))
        elif key == Command.TUNE:
            self._frame_bytes = int.from_bytes(body[:4]) or FRAME_BYTES
        elif key == Command.CLOSE:
            self.close(f"closed the connection: {Fields(body[6:]).string()}")
        elif key in {Command.METADATA_UPDATE, Command.PUBLISH_ERROR, Command.CREDIT | _RESPONSE}:
            self.close("no longer serves the stream")
        elif key & _RESPONSE and (number := int.from_bytes(body[:4])) in self._responses:
            self._responses[number] = body[4:]
