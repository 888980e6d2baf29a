"""The connection between the leader and a follower, over a Unix socket beside the file.

A frame is a 32-bit length and a msgpack array. Both ends run the same version of Coterie on the same machine
as the same user: no other user can open the socket.
"""

from __future__ import annotations

import asyncio
from typing import Any, cast

import msgspec

from ...errors import ProtocolError, TooLarge
from ...ports.codec.frames import PREFIX, FrameSplitter
from ...ports.forks import own_descriptor, return_to_children
from .operations import Operation, Result

__all__ = [
    "JoinSession",
    "Message",
    "MessageSocket",
    "Notification",
    "Results",
    "Resync",
    "Submit",
    "Subscribe",
    "Subscribed",
]

_MAX_FRAME_BYTES = 256 * 1024 * 1024  # A commit of 128 values of 1 MiB fits.


class JoinSession(msgspec.Struct, frozen=True, array_like=True, tag=0):
    """The first message of a follower: its session."""

    session: str


class Submit(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=1):
    """Do `operation`. The follower has received all results up to the number `acknowledged`."""

    number: int
    acknowledged: int
    operation: Operation


class Subscribe(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """Send what is committed under these prefixes; `Subscribed` answers it."""

    number: int
    prefixes: tuple[str, ...]


class Results(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """Results of operations, by number."""

    results: list[tuple[int, Result]]


class Notification(msgspec.Struct, frozen=True, array_like=True, tag=4):
    """Commits, as revision and new values by key, and partitions with their next offsets."""

    commits: list[tuple[int, list[tuple[str, bytes | None]]]]
    appended: list[tuple[str, int, int]]


class Subscribed(msgspec.Struct, frozen=True, array_like=True, tag=5):
    """The answer to `Subscribe`; with number 0 that to `JoinSession`: notifications of new records begin now."""

    number: int


class Resync(msgspec.Struct, frozen=True, array_like=True, tag=6):
    """The leader has left out notifications, because the follower did not read them in time."""


Message = JoinSession | Submit | Subscribe | Results | Notification | Subscribed | Resync

_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(Message).decode
_pack = PREFIX.pack


class MessageSocket(asyncio.Protocol):
    """One end of a connection. Messages of one iteration of the loop are sent together."""

    def __init__(self) -> None:
        self.loop: asyncio.AbstractEventLoop = asyncio.get_running_loop()
        self.lost: asyncio.Future[None] = self.loop.create_future()
        self.congested: bool = False
        self._transport: asyncio.Transport | None = None
        self._splitter = FrameSplitter(_MAX_FRAME_BYTES)
        self._out: list[bytes] = []
        self._descriptor = -1

    @property
    def open(self) -> bool:
        return self._transport is not None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)
        self._transport.set_write_buffer_limits(high=8 * 1024 * 1024)
        self._descriptor = own_descriptor(transport)

    def data_received(self, data: bytes) -> None:
        try:
            for frame in self._splitter.feed(data):
                self.received(_decode(frame))
        except (msgspec.DecodeError, ProtocolError):
            self.abort()  # A follower sends its pending operations again on its next connection.

    def connection_lost(self, exc: Exception | None) -> None:
        return_to_children(self._descriptor)
        self._transport = None
        self._out.clear()
        if not self.lost.done():
            self.lost.set_result(None)
        self.ended()

    def pause_writing(self) -> None:
        self.congested = True

    def resume_writing(self) -> None:
        self.congested = False

    def send(self, message: Any) -> None:
        """Send `message`; it is lost if the connection is. Raises `TooLarge`, or what msgspec raises."""
        if self._transport is None:
            return
        frame = _encode(message)
        if len(frame) > _MAX_FRAME_BYTES:
            raise TooLarge(f"an operation of {len(frame)} bytes; the limit is {_MAX_FRAME_BYTES}")
        if not self._out:
            self.loop.call_soon(self._flush)
        self._out += (_pack(len(frame)), frame)

    def _flush(self) -> None:
        if self._out and self._transport is not None:
            data, self._out = b"".join(self._out), []
            self._transport.write(data)

    def close(self) -> None:
        """Close after everything is sent."""
        if self._transport is not None:
            self._flush()
            self._transport.close()

    def abort(self) -> None:
        """Close at once."""
        if self._transport is not None:
            self._transport.abort()

    def received(self, message: Message) -> None:
        """Handle a message. May raise `ProtocolError`."""
        raise NotImplementedError

    def ended(self) -> None:
        """Handle the loss of the connection."""
