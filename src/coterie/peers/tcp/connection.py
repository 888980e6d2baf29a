"""The code that both ends of a connection share: framing, keepalives, flow control and closing."""

import asyncio
import logging
import sys
from collections.abc import Callable, Iterable, Iterator
from itertools import chain, islice
from typing import cast

import msgspec

from coterie._core.codec.frames import PREFIX, FrameSplitter
from coterie._core.concurrency.forks import own_descriptor, return_to_children
from coterie._core.engines.common.calls import printable, too_large
from coterie._core.errors import CoterieError, PermissionDenied, ProtocolError, Unavailable

from .config import WireConfig
from .messages import MAX_MESSAGES, Message, Ping, Pong, Reject, decode, encode
from .tls import TlsStream

_log = logging.getLogger("coterie.wire")
_HELLO_BYTES = 4096
_LARGE_BYTES = 16_384
"""A message with a larger body is written immediately, so that large bodies are not in memory twice."""
_CLOSING_S = 1.0
"""How long unwritten data may delay closing a connection."""


class TcpConnection(asyncio.Protocol):
    """The base class for both ends of a connection.

    The messages of one event loop iteration are sent in one frame. A silent peer is pinged, and dropped if it
    stays silent. A peer that does not read is dropped after `stall_s`.
    """

    portion: int = sys.maxsize
    """The most messages to handle in one event loop iteration before other callbacks get to run."""

    def __init__(self, config: WireConfig) -> None:
        self.loop: asyncio.AbstractEventLoop = asyncio.get_running_loop()
        self.limits: WireConfig = config
        self.peer: str = ""
        """The peer's address, for logs."""
        self.host: str = ""
        """The peer's host, or empty for a Unix socket."""
        self.arrived: float = 0.0
        """When the message being handled began to arrive, on the event loop's clock."""
        self.congested: bool = False
        """Whether the write buffer is full because the peer is not reading."""
        self.reason: Exception | None = None
        """Why the connection is closed, or about to be."""
        self.greeted: bool = False
        """Whether the handshake is complete."""
        self.closed: asyncio.Future[None] = self.loop.create_future()
        """Done once the connection is lost."""
        self.tls: TlsStream | None = None
        self._time = self.loop.time
        self._transport: asyncio.Transport | None = None
        self._descriptor = -1
        self._splitter = FrameSplitter(_HELLO_BYTES)
        self._messages: Iterator[Message] | None = None
        """The messages that have arrived but have not been handled yet."""
        self._paused = False
        """Whether message handling is paused."""
        self._out: list[Message] = []
        self._flushing = False
        """Whether a call to `flush` is already scheduled for this event loop iteration."""
        self._received_data = True
        """Whether any data has arrived since the last keepalive check."""
        self._pinged = False
        self._watchdog: asyncio.TimerHandle | None = None
        self._stalled: asyncio.TimerHandle | None = None
        self._closing: asyncio.TimerHandle | None = None
        self._writable = asyncio.Event()
        self._writable.set()

    def greet(self, message: Message) -> None:
        """Handle a handshake message. May raise the same errors as `received`."""
        raise NotImplementedError

    def received(self, message: object) -> None:
        """Handle a message after the handshake. Raises `ProtocolError` to close the connection."""
        raise NotImplementedError

    def unsent(self, message: object, error: Exception) -> None:
        """Fail the call that `message` belongs to, because `error` prevents sending the message."""
        raise NotImplementedError

    def lost(self, reason: Exception) -> None:
        """Fail the calls that were in flight when the connection was lost."""
        raise NotImplementedError

    def worth_a_warning(self) -> bool:
        """Return whether to log a warning if an error ends the connection."""
        return True

    def before_greeting(self, data: bytes) -> bytes:
        """Return the plaintext of bytes received during the handshake. May raise a `CoterieError`."""
        raise NotImplementedError

    def rotate(self, *, outdated: bool) -> None:
        """Do this end's part in replacing a TLS connection after a certificate rotation.

        `outdated` says whether this end has newer credentials than the connection uses.
        """
        raise NotImplementedError

    def ends(self, caller: str, listener: str) -> str:
        """Return the socket addresses that a proof of the cluster key is bound to.

        `caller` and `listener` are the `get_extra_info` names under which this end finds the two addresses.
        """
        if self.limits.mesh or not self.limits.cluster_key or self._transport is None:
            return ""
        source, target = map(self._transport.get_extra_info, (caller, listener))
        if isinstance(source, tuple) and isinstance(target, tuple):
            return " ".join(f"{end[0].removeprefix('::ffff:')}:{end[1]}" for end in (source, target))
        return str(target)

    def write(self, data: bytes) -> None:
        """Write raw bytes to the socket, unless it is closing."""
        if self._transport is not None and not self._transport.is_closing():
            self._transport.write(data)

    # `asyncio.Protocol` callbacks

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)
        self._transport.set_write_buffer_limits(high=self.limits.write_buffer_bytes)
        self._descriptor = own_descriptor(transport)
        peer = transport.get_extra_info("peername")
        if isinstance(peer, tuple):
            self.host = peer[0]
            self.peer = f"{peer[0]}:{peer[1]}"
        else:
            self.peer = printable(str(peer or "unix"))
        self._watchdog = self.loop.call_later(self.limits.hello_timeout_s, self._on_no_hello)

    def data_received(self, data: bytes) -> None:
        self._received_data = True
        try:
            if not self.greeted:
                data = self.before_greeting(data)
            elif self.tls is not None:
                data = self.tls.receive(data)
        except CoterieError as error:
            self.abort(error)
            return
        while self._messages is not None and self.reason is None and not self._paused:
            self._process()  # Handle the messages that arrived earlier first.
        self.arrived = self._time()
        messages = chain.from_iterable(map(decode, self._splitter.feed(data)))
        self._messages = messages if self._messages is None else chain(self._messages, messages)
        self._process()

    def _process(self) -> None:
        """Handle up to `portion` received messages, and send the replies that are ready."""
        messages = self._messages
        if messages is None or self.reason is not None or self._paused:
            return
        self._flushing = True
        handle: Callable[[Message], None]
        if self.greeted:
            handle = self.received
            limit = self.portion
        else:
            handle = self.greet
            limit = 1
        try:
            for message in islice(messages, limit):
                handle(message)
                if self._paused:
                    break
            else:
                following = next(messages, None)
                if following is None:
                    self._messages = None
                else:
                    self._messages = chain((following,), messages)
                    self.loop.call_soon(self._process)
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
            self.abort(ProtocolError(f"a malformed frame: {error}"))
        except (ProtocolError, PermissionDenied, Unavailable) as error:
            self.abort(error)
        self.flush()

    def connection_lost(self, exc: Exception | None) -> None:
        for timer in (self._watchdog, self._stalled, self._closing):
            if timer is not None:
                timer.cancel()
        return_to_children(self._descriptor)
        if self.tls is not None:
            self.tls.credentials.watchers.pop(self.review, None)
            self.tls.close()
            self.tls = None  # Frees OpenSSL's buffers without waiting for the garbage collector.
        self._transport = self._messages = None
        self._out.clear()
        self._writable.set()
        if self.reason is None:
            self.reason = exc or ConnectionResetError("the peer closed the connection")
        if not self.closed.done():
            self.closed.set_result(None)
        self.lost(self.reason)

    def pause_writing(self) -> None:
        self.congested = True
        self._writable.clear()
        self._stalled = self.loop.call_later(self.limits.stall_s, self._on_stall)

    def resume_writing(self) -> None:
        self.congested = False
        self._writable.set()
        if self._stalled is not None:
            self._stalled.cancel()
            self._stalled = None

    def pause(self) -> None:
        """Stop reading and handling messages until `resume` is called."""
        self._paused = True
        if self._transport is not None:
            self._transport.pause_reading()

    def resume(self) -> None:
        """Resume reading, and handle the messages that have already arrived."""
        self._paused = False
        if self._transport is not None:
            self._transport.resume_reading()
            self.loop.call_soon(self._process)

    # Sending

    @property
    def open(self) -> bool:
        """Whether messages can still be sent."""
        return self._transport is not None and self.reason is None

    @property
    def unread_bytes(self) -> int:
        """The number of bytes in the write buffer, waiting for the peer to read them."""
        return 0 if self._transport is None else self._transport.get_write_buffer_size()

    async def writable(self) -> None:
        """Return when the connection is not congested any more, or is lost."""
        await self._writable.wait()

    def send(self, message: Message, body_bytes: int = 0) -> None:
        """Queue `message` to be sent with the others of this event loop iteration.

        `body_bytes` is the size of its body. The message is lost if the connection is lost. If it cannot be
        encoded or is too large, it is passed to `unsent` in a later iteration.
        """
        self._out.append(message)
        if not self._flushing:
            self._flushing = True
            self.loop.call_soon(self.flush)
        if body_bytes > _LARGE_BYTES:
            self.flush()

    def flush(self) -> None:
        """Write the queued messages."""
        self._flushing = False
        if self._out:
            out = self._out
            self._out = []
            if self._transport is not None and not self._transport.is_closing():
                self._write(self._transport, out)

    def _write(self, transport: asyncio.Transport, messages: list[Message]) -> None:
        """Write `messages` as one frame, or split them over several if they do not fit or encode."""
        try:
            frame = encode(messages)
            size = len(frame)
            if size > self.limits.max_frame_bytes or len(messages) > MAX_MESSAGES:
                raise too_large(size, self.limits.max_frame_bytes)
        except Exception as error:  # noqa: BLE001 - whoever wanted to send the message gets it
            middle = len(messages) // 2
            if middle:
                self._write(transport, messages[:middle])
                self._write(transport, messages[middle:])
            else:
                self.loop.call_soon(self.unsent, messages[0], error)
        else:
            if self.tls is None:
                transport.write(PREFIX.pack(size) + frame)
            else:
                self.tls.send(PREFIX.pack(size) + frame)

    # Connection lifecycle

    def established(self) -> None:
        """Mark the handshake as complete: accept full-size frames, and start keepalive checks."""
        if self.tls is not None:
            self.tls.check(self._time())  # A certificate may have expired since the TLS handshake.
            self.tls.credentials.watchers[self.review] = None
        self.greeted = True
        self._splitter.max_bytes = self.limits.max_frame_bytes
        if self._watchdog is not None:
            self._watchdog.cancel()
        self._watchdog = self.loop.call_later(self.limits.keepalive_s, self._check_keepalive)

    def _check_keepalive(self) -> None:
        """Ping a silent peer, or drop it if it ignored the last ping. Any received data counts as a reply."""
        if self._received_data or self.congested:
            self._received_data = self._pinged = False
        elif self._pinged:
            self.abort(
                ConnectionResetError(f"the peer has not responded for {2 * self.limits.keepalive_s:g} s")
            )
            return
        else:
            self._pinged = True
            self.send(Ping())
        self._watchdog = self.loop.call_later(self.limits.keepalive_s, self._check_keepalive)
        self.review()

    def review(self) -> None:
        """Close a TLS connection whose peer is no longer trusted, and replace one that is outdated."""
        if self.tls is not None and self.reason is None:
            try:
                self.tls.check(self._time())
            except PermissionDenied as error:
                self.abort(error)
            else:
                self.rotate(outdated=self.tls.outdated)

    def vouch_for(self, name: bytes, others: Iterable[TcpConnection]) -> bool:
        """Let the older connection called `name` adopt this connection's certificates, so it stays open.

        Returns whether such a connection, with the same peer, was found among `others`.
        """
        tls = self.tls
        return tls is not None and any(old.tls is not None and old.tls.extend(name, tls) for old in others)

    def received_other(self, message: object) -> None:
        """Handle a message that does not belong to a call. Raises as `received` does."""
        if isinstance(message, Ping):
            self.send(Pong())
        elif isinstance(message, Reject):
            raise ProtocolError(f"the peer closed the connection: {printable(message.message)}")
        elif not isinstance(message, Pong):
            raise ProtocolError(f"the peer sent an unexpected {type(message).__name__} message")

    def abort(self, reason: Exception) -> None:
        """Close the connection because of an error, and send the peer the reason if it is reading."""
        if self.reason is not None:
            return
        self.reason = reason
        level = logging.WARNING if self.worth_a_warning() else logging.DEBUG
        _log.log(level, "the connection with %s is closed: %s", self.peer, printable(str(reason)))
        if self._transport is not None:
            if isinstance(reason, CoterieError) and not self.congested:
                self.send(Reject(reason.code, reason.message[:500]))
                self._finish()
            else:
                self._transport.abort()

    def close(self, reason: Exception) -> None:
        """Close the connection after writing the queued messages, without sending the peer a reason."""
        if self.reason is None:
            self.reason = reason
        if self._transport is not None:
            self._finish()

    def _finish(self) -> None:
        """Close the transport once its buffer is written, or abort it after a second."""
        self.flush()
        if self._transport is not None:
            self._transport.close()
            # Without a timeout, a peer that reads slowly could keep the connection open indefinitely.
            if self._closing is None:
                self._closing = self.loop.call_later(_CLOSING_S, self._force_close)

    def _force_close(self) -> None:
        if self._transport is not None:
            self._transport.abort()

    def _on_no_hello(self) -> None:
        self.abort(ProtocolError(f"no handshake within {self.limits.hello_timeout_s:g} s"))

    def _on_stall(self) -> None:
        self.abort(ProtocolError(f"the peer read nothing for {self.limits.stall_s:g} s"))
