"""The protocol between the leader and a follower, over a Unix socket next to the database file.

A frame is a 32-bit length followed by a msgpack array. Both ends run the same version of Coterie, on the same
machine and as the same user. No other user can open the socket.
"""

import asyncio
from typing import cast

import msgspec

from ...codec.frames import PREFIX, FrameSplitter
from ...concurrency.forks import own_descriptor, return_to_children
from ...errors import ProtocolError, TooLarge
from .operations import Operation, Result

_MAX_FRAME_BYTES = 256 * 1024 * 1024  # A commit of 128 values of 1 MiB fits.


class JoinSession(msgspec.Struct, frozen=True, array_like=True, tag=0):
    """A follower's first message, which names its session."""

    session: str


class Submit(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=1):
    """Asks the leader to apply `operation`. The follower has received all results up to `acknowledged`."""

    number: int
    acknowledged: int
    operation: Operation


class Subscribe(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """Asks the leader to send the commits under `prefixes`. The leader replies with `Subscribed`."""

    number: int
    prefixes: tuple[str, ...]


class Results(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """The results of operations, each paired with the operation's number."""

    results: list[tuple[int, Result]]


class Notification(msgspec.Struct, frozen=True, array_like=True, tag=4):
    """Reports new commits and appended records to a follower.

    Each commit is a revision and its new values by key. Each item of `appended` is a topic, a partition and
    its next offset.
    """

    commits: list[tuple[int, list[tuple[str, bytes | None]]]]
    appended: list[tuple[str, int, int]]


class Subscribed(msgspec.Struct, frozen=True, array_like=True, tag=5):
    """The reply to `Subscribe`.

    With number 0 it is the reply to `JoinSession`, and means that notifications of new records start now.
    """

    number: int


class Resync(msgspec.Struct, frozen=True, array_like=True, tag=6):
    """The leader dropped notifications because the follower did not read them in time."""


Message = JoinSession | Submit | Subscribe | Results | Notification | Subscribed | Resync

_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(Message).decode
_pack = PREFIX.pack


class MessageSocket(asyncio.Protocol):
    """One end of a connection. Messages sent in one event loop iteration are written together."""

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
        except msgspec.DecodeError, ProtocolError:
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

    def send(self, message: Message) -> None:
        """Send `message`, without any guarantee of delivery if the connection is lost.

        Raises `TooLarge`, or msgspec's error if the message cannot be encoded.
        """
        if self._transport is None:
            return
        frame = _encode(message)
        if len(frame) > _MAX_FRAME_BYTES:
            raise TooLarge(f"an operation must have at most {_MAX_FRAME_BYTES} bytes, got {len(frame)}")
        if not self._out:
            self.loop.call_soon(self._flush)
        self._out += (_pack(len(frame)), frame)

    def _flush(self) -> None:
        if self._out and self._transport is not None:
            data = b"".join(self._out)
            self._out = []
            self._transport.write(data)

    def close(self) -> None:
        """Close the connection after all buffered messages have been sent."""
        if self._transport is not None:
            self._flush()
            self._transport.close()

    def abort(self) -> None:
        """Close the connection immediately."""
        if self._transport is not None:
            self._transport.abort()

    def received(self, message: Message) -> None:
        """Handle a message. May raise `ProtocolError`."""
        raise NotImplementedError

    def ended(self) -> None:
        """Handle the loss of the connection."""
