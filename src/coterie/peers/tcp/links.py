"""Runs the wire protocol over an already open and authenticated link, such as a WebSocket.

Each message on the link is one frame, without the length prefix. There is no handshake.
"""

import asyncio
from collections import deque
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager

from coterie._core.codec.frames import PREFIX
from coterie._core.errors import Outcome, Unavailable
from coterie._core.ports.entropy import Entropy
from coterie._core.ports.wire import Handlers, Link

from .channel import CallingConnection, TcpChannel
from .config import WireConfig
from .connection import TcpConnection
from .listener import AcceptedConnection, TcpListener

_CONFIG = WireConfig(
    # A link may be slow, and its peer may be untrusted.
    keepalive_s=60,
    stall_s=120,
    max_in_flight=32,
    max_body_bytes=64 * 1024 * 1024,
    max_unread_bytes=8 * 1024 * 1024,
    write_buffer_bytes=256 * 1024,
)


class TcpLinks:
    """Makes and serves calls over a `Link`."""

    def __init__(self, entropy: Entropy) -> None:
        self._entropy = entropy

    @asynccontextmanager
    async def call(self, link: Link) -> AsyncGenerator[TcpChannel]:
        """Yield a channel that makes calls over `link`, and close the channel on exit."""
        channel = _LinkChannel(link, self._entropy)
        try:
            yield channel
        finally:
            await channel.close()

    @asynccontextmanager
    async def answer(self, link: Link, handlers: Handlers) -> AsyncGenerator[asyncio.Future[None]]:
        """Serve calls from `link` with `handlers`. Yields a future that completes on disconnection."""
        listener = TcpListener(_CONFIG, handlers)
        connection = AcceptedConnection(listener, b"")
        _LinkTransport(link, connection)
        try:
            yield asyncio.shield(connection.closed)
        finally:
            await listener.close()


class _LinkChannel(TcpChannel):
    """A channel over a link. It has a single connection and cannot reconnect."""

    def __init__(self, link: Link, entropy: Entropy) -> None:
        super().__init__("link:0", _CONFIG, entropy)
        self.address = "the other end"
        self._connection = self._only = _LinkConnection(self, _CONFIG, b"")
        _LinkTransport(link, self._only)

    async def _connect(self) -> CallingConnection:
        raise Unavailable(f"the connection is lost: {self._only.reason}", outcome=Outcome.NOT_APPLIED)


class _LinkConnection(CallingConnection):
    def _say_hello(self, keys: tuple[str, ...]) -> None:
        self.ready.set_result(None)


class _LinkTransport(asyncio.Transport):
    """An asyncio transport that moves frames between a link and a connection until either closes."""

    def __init__(self, link: Link, connection: TcpConnection) -> None:
        super().__init__({"peername": "a link"})
        self._link = link
        self._connection = connection
        self._frames = deque[bytes]()
        self._bytes = 0
        self._has_frames = asyncio.Event()
        self._is_reading = asyncio.Event()
        self._is_reading.set()
        self._is_closing = False
        self._tasks = [asyncio.create_task(self._read()), asyncio.create_task(self._write())]
        for task in self._tasks:
            task.add_done_callback(self._ended)
        connection.connection_made(self)
        connection.established()

    async def _read(self) -> None:
        while await self._is_reading.wait():
            frame = await self._link.receive()
            self._connection.data_received(PREFIX.pack(len(frame)) + frame)
            await asyncio.sleep(0)

    async def _write(self) -> None:
        while self._frames or not self._is_closing:
            await self._has_frames.wait()
            while self._frames:
                await self._link.send(self._frames[0])
                self._bytes -= len(self._frames.popleft())
            self._has_frames.clear()
            if self._connection.congested:
                self._connection.resume_writing()

    def _ended(self, task: asyncio.Task[None]) -> None:
        error = None if task.cancelled() else task.exception()
        self.abort()
        self._tasks.remove(task)
        if isinstance(error, Exception) and self._connection.reason is None:
            self._connection.reason = error
        if not self._tasks:
            self._connection.connection_lost(None)

    def write(self, data: bytes | bytearray | memoryview) -> None:
        self._frames.append(bytes(data[PREFIX.size :]))
        self._bytes += len(self._frames[-1])
        self._has_frames.set()
        if self._bytes > _CONFIG.write_buffer_bytes and not self._connection.congested:
            self._connection.pause_writing()

    def get_write_buffer_size(self) -> int:
        return self._bytes

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        """Do nothing: `write` takes its limit from the configuration."""

    def pause_reading(self) -> None:
        self._is_reading.clear()

    def resume_reading(self) -> None:
        self._is_reading.set()

    def is_closing(self) -> bool:
        return self._is_closing

    def close(self) -> None:
        self._is_closing = True
        self._has_frames.set()

    def abort(self) -> None:
        self._is_closing = True
        for task in self._tasks:
            task.cancel()
