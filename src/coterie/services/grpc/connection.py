"""HTTP/2 connections for gRPC, built on the h2 library and subject to the gateway's limits.

Source: "gRPC over HTTP2", in the documents of gRPC.
"""

import asyncio
import math
import zlib
from collections.abc import Callable, Coroutine
from contextlib import suppress
from functools import partial

from h2 import events
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.exceptions import ProtocolError
from h2.settings import SettingCodes, Settings

from coterie._ops.http.accepted import AcceptedClient, AcceptedConnections
from coterie._ops.http.problems import HttpError, ResponseHeaders
from coterie.errors import DeadlineExceeded, TooLarge

from .frames import Frames, is_graceful_goaway

_HEAD = [
    (b":status", b"200"),
    (b"content-type", b"application/grpc"),
    (b"grpc-accept-encoding", b"identity,deflate,gzip"),
]
_ZLIB_FORMATS = {b"deflate": zlib.MAX_WBITS, b"gzip": 16 + zlib.MAX_WBITS}
"""zlib's `wbits` for each value of the header `grpc-encoding`."""
_PREFIX_BYTES = 5
_WINDOW_BYTES = 1024 * 1024
"""The increase of each connection's HTTP/2 flow-control window. Each call's own window is 64 KiB."""
_FLUSH_BYTES = 64 * 1024
_TABLE_BYTES = 4096
"""The maximum size of the HPACK table for response headers, even if the client allows more."""
_TURN_S = 0.005
"""How long one connection may process frames before it yields to the event loop."""
_GRACEFUL_GOAWAY = bytes.fromhex("000008 07 00 00000000 7fffffff 00000000")
"""A graceful GOAWAY frame (RFC 9113, 6.8). It bypasses h2, which sends nothing after its own GOAWAY."""


class GrpcStream:
    """The HTTP/2 stream of one gRPC call. The call's task is cancelled if the client disconnects."""

    def __init__(self, connection: GrpcConnection, number: int, headers: ResponseHeaders) -> None:
        self.connection: GrpcConnection = connection
        self.headers: ResponseHeaders = headers
        self.changed: asyncio.Event = asyncio.Event()
        """Set when data arrives on the stream, or the flow-control window may have opened."""
        self.arrived: bytearray = bytearray()
        self.unacknowledged_bytes: int = 0
        """The received bytes that have not yet been returned to the client's flow-control window."""
        self.is_complete: bool = False
        self._number = number
        self._h2 = connection.h2
        self._has_begun = False

    async def read(self) -> bytes | None:
        """Return the next message; None if there is none. Raises `TooLarge` or `HttpError`."""
        prefix = await self._take(_PREFIX_BYTES)
        if prefix is None:
            return None
        size = int.from_bytes(prefix[1:])
        most = self.connection.shared.config.max_body_bytes
        if size > most:
            raise TooLarge(f"the request has {size} bytes; the limit is {most}")
        message = await self._take(size)
        if message is None:
            return None
        self.acknowledge()  # Otherwise long calls would use up the window of their connection.
        if prefix[0]:
            return _decompressed(message, dict(self.headers).get(b"grpc-encoding", b""), most)
        return message

    async def write(self, message: bytes) -> None:
        """Send a message. Raises `DeadlineExceeded` if the client stalls."""
        limit_s = self.connection.shared.config.stall_timeout_s
        h2 = self._h2
        connection = self.connection
        rest = memoryview(b"\0" + len(message).to_bytes(4) + message)
        if not self._has_begun:
            self._has_begun = True
            h2.send_headers(self._number, _HEAD)
        until = None
        while rest:
            room = min(h2.local_flow_control_window(self._number), h2.max_outbound_frame_size, len(rest))
            if room > 0 and connection.writable.is_set():
                h2.send_data(self._number, bytes(rest[:room]))
                connection.flush_soon(room)
                rest = rest[room:]
                until = None
                continue
            self.changed.clear()
            if until is None:
                until = asyncio.get_running_loop().time() + limit_s
            try:
                async with asyncio.timeout_at(until):
                    await (connection.writable if room > 0 else self.changed).wait()
            except TimeoutError:
                raise DeadlineExceeded(f"the client has not read the response for {limit_s:g} s") from None

    def end(self, trailers: ResponseHeaders) -> None:
        """Send the trailers and close the stream. Trailers bypass flow control, so this never waits."""
        self._h2.send_headers(
            self._number, trailers if self._has_begun else _HEAD + trailers, end_stream=True
        )
        if not self.is_complete:
            self._h2.reset_stream(self._number)

    def acknowledge(self) -> None:
        """Acknowledge the received bytes, which reopens the client's flow-control window."""
        self._h2.acknowledge_received_data(self.unacknowledged_bytes, self._number)
        self.unacknowledged_bytes = 0
        self.connection.flush_soon()

    async def _take(self, size: int) -> bytes | None:
        while len(self.arrived) < size:
            if self.is_complete:
                return None
            self.acknowledge()
            self.changed.clear()
            await self.changed.wait()
        taken = bytes(self.arrived[:size])
        del self.arrived[:size]
        return taken


def _decompressed(message: bytes, encoding: bytes, max_bytes: int) -> bytes:
    """Decompress a message, and stop as soon as it exceeds `max_bytes`. Raises `TooLarge` or `HttpError`."""
    name = encoding.decode("latin-1")
    if encoding not in _ZLIB_FORMATS:
        raise HttpError(501, f"grpc-encoding must be gzip or deflate, got {name!r:.40}")
    decompressor = zlib.decompressobj(_ZLIB_FORMATS[encoding])
    with suppress(zlib.error):
        plain = decompressor.decompress(message, max_bytes + 1)
        if len(plain) > max_bytes:
            raise TooLarge(f"the decompressed request has more than {max_bytes} bytes, which is the limit")
        if decompressor.eof and not decompressor.unused_data:
            return plain
    raise HttpError(400, f"the request is not valid {name}")


class GrpcConnection(AcceptedClient):
    """One client's HTTP/2 connection, which runs `serve` in a new task for each gRPC call."""

    def __init__(
        self,
        shared: AcceptedConnections,
        serve: Callable[[GrpcStream], Coroutine[object, object, None]],
        monotonic: Callable[[], float],
    ) -> None:
        super().__init__(shared)
        # The gateway checks the headers that it uses. For a bad one, h2 would end all calls.
        trusting = H2Configuration(
            client_side=False,
            validate_inbound_headers=False,
            validate_outbound_headers=False,
            normalize_outbound_headers=False,
        )
        self.h2: H2Connection = H2Connection(trusting)
        self._frames = Frames(4 * shared.config.max_head_bytes)
        self._serve = serve
        self._monotonic = monotonic
        self._calls: dict[int, tuple[GrpcStream, asyncio.Task[None]]] = {}
        self._loop = asyncio.get_running_loop()
        self._unflushed: int | None = None
        self._is_retired = False
        self._is_closing = False
        self._is_over = False
        self._has_backlog = False
        self._answered_at = -math.inf
        self._phase: tuple[int, int] | None = None
        self._phase_since = 0.0

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        config = self.shared.config
        limits = {
            SettingCodes.MAX_CONCURRENT_STREAMS: config.max_requests,
            # Up to here the gateway refuses a call, and says why. Beyond, the whole connection ends.
            SettingCodes.MAX_HEADER_LIST_SIZE: 4 * config.max_head_bytes,
        }
        self.h2.local_settings = Settings(client=False, initial_values=limits)
        self.h2.decoder.max_header_list_size = limits[SettingCodes.MAX_HEADER_LIST_SIZE]
        self.h2.initiate_connection()
        self.h2.increment_flow_control_window(_WINDOW_BYTES)
        self.flush_soon()

    def connection_lost(self, exc: Exception | None) -> None:
        super().connection_lost(exc)
        self._is_over = True
        self._cancel_all()

    def pause_writing(self) -> None:
        super().pause_writing()
        self.transport.pause_reading()  # Otherwise the answers to its pings would pile up.

    def resume_writing(self) -> None:
        super().resume_writing()
        if not self._has_backlog:
            self.transport.resume_reading()

    def buffer_updated(self, nbytes: int) -> None:
        if not self._is_over:
            self._frames.unread += self._read[:nbytes]
            if not self._has_backlog:
                self._process_frames()

    def _process_frames(self) -> None:
        """Process buffered frames for one time slice, so that one client cannot block the event loop."""
        had_backlog = self._has_backlog
        self._has_backlog = False
        until = self._monotonic() + _TURN_S
        try:
            while not (self._is_over or self._has_backlog) and (frame := self._frames.take()):
                if not is_graceful_goaway(frame):
                    for event in self.h2.receive_data(frame):
                        self._handle(event)
                self._has_backlog = self._monotonic() > until
        except ProtocolError, ValueError:
            self.shared.malformed += 1
            self._hang_up()
        self.flush_soon()
        if self._has_backlog and not self._is_over:
            self.transport.pause_reading()
            self._loop.call_soon(self._process_frames)
        elif had_backlog and self.writable.is_set() and not self._is_over:
            self.transport.resume_reading()

    def _handle(self, event: events.Event) -> None:
        number = getattr(event, "stream_id", 0)
        if isinstance(event, events.RequestReceived):
            stream = GrpcStream(self, number, [(bytes(name), bytes(value)) for name, value in event.headers])
            task = self._loop.create_task(self._serve(stream))
            self._calls[number] = stream, task
            self.shared.tasks.add(task)
            task.add_done_callback(partial(self._ended, number))
        elif isinstance(event, events.ConnectionTerminated):
            self._hang_up()
        elif number in self._calls:
            stream, task = self._calls[number]
            stream.changed.set()
            if isinstance(event, events.DataReceived):
                stream.arrived += event.data
                stream.unacknowledged_bytes += event.flow_controlled_length
            elif isinstance(event, events.StreamEnded):
                stream.is_complete = True
            elif isinstance(event, events.StreamReset):
                task.cancel()
        elif not number and isinstance(event, (events.WindowUpdated, events.RemoteSettingsChanged)):
            self.h2.encoder.header_table_size = min(self.h2.encoder.header_table_size, _TABLE_BYTES)
            for stream, _ in self._calls.values():
                stream.changed.set()

    def _ended(self, number: int, task: asyncio.Task[None]) -> None:
        self.shared.tasks.discard(task)
        self._answered_at = self._loop.time()
        with suppress(ProtocolError):
            self._calls.pop(number)[0].acknowledge()
        if self._is_closing:
            self.close_idle()

    def flush_soon(self, added_bytes: int = 0) -> None:
        """Schedule one socket write for all output of this loop iteration. Large output is sent at once."""
        if self._unflushed is None:
            self._loop.call_soon(self._flush)
        self._unflushed = (self._unflushed or 0) + added_bytes
        if self._unflushed > _FLUSH_BYTES:
            self._flush()

    def _flush(self) -> None:
        self._unflushed = None
        data = self.h2.data_to_send()
        if data and not self._is_over:
            self.transport.write(data)

    def retire(self) -> None:
        if not self._is_retired and not self._is_over:
            self._is_retired = True
            self._flush()
            self.transport.write(_GRACEFUL_GOAWAY)

    def close_idle(self) -> None:
        self._is_closing = True
        if not self._calls:
            self._hang_up(linger=self._loop.time() - self._answered_at < self.shared.config.stall_timeout_s)

    def sweep(self, now: float) -> None:
        config = self.shared.config
        unread = self.transport.get_write_buffer_size()
        # The connection times out if its unsent bytes and its latest stream stay the same for too long.
        phase = None
        if unread:
            phase = (unread, 0)
        elif not self._calls:
            phase = (0, self.h2.highest_inbound_stream_id)
        if phase is None or phase != self._phase:
            self._phase = phase
            self._phase_since = now
            return
        is_idle = not unread and not self._is_over and self.h2.highest_inbound_stream_id > 0
        if is_idle:
            limit_s = config.keep_alive_s
        elif unread:
            limit_s = config.stall_timeout_s
        else:
            limit_s = config.head_timeout_s
        if now - self._phase_since < limit_s:
            return
        if unread or self._is_over:
            self.shared.overdue += 1
            self.transport.abort()
        elif self._is_retired:
            self._hang_up()
        else:
            self.retire()  # A call that is on its way is still answered.

    def _hang_up(self, *, linger: bool = False) -> None:
        """Cancel all calls, send GOAWAY and close. The client may retry the calls that never started.

        Data sent to a closed socket causes a TCP reset, which discards responses that the client has not
        read. With `linger`, the socket therefore stays open, dropping input, until the client or `sweep`
        closes it.
        """
        self._cancel_all()
        if not self._is_over and not self.transport.is_closing():
            with suppress(ProtocolError):
                self.h2.close_connection()
            self._flush()
            self._is_over = True
            if not linger:
                self.transport.close()
                return
            self.transport.resume_reading()
            if self.transport.can_write_eof():  # TLS cannot.
                self.transport.write_eof()

    def _cancel_all(self) -> None:
        for _, task in self._calls.values():
            task.cancel()
