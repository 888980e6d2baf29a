"""Connections of gRPC: the library h2 reads and writes HTTP/2, within the limits of the gateway.

Source: "gRPC over HTTP2", in the documents of gRPC.
"""

from __future__ import annotations

import asyncio
import math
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

from .frames import Frames, is_farewell

__all__ = ["GrpcConnection", "GrpcStream"]

_HEAD = [(b":status", b"200"), (b"content-type", b"application/grpc")]
_PREFIX_BYTES = 5
_WINDOW_BYTES = 1024 * 1024
"""How much a client may send ahead on a connection. For each call it is 64 KiB."""
_FLUSH_BYTES = 64 * 1024
_TABLE_BYTES = 4096
"""For compressing our headers, however much more a client allows."""
_TURN_S = 0.005
"""After so long, the frames of one connection wait for the next turn of the loop."""
_LEAVING = bytes.fromhex("000008 07 00 00000000 7fffffff 00000000")
"""A GOAWAY that refuses no stream yet (RFC 9113, 6.8). h2 would send nothing more after its own."""


class GrpcStream:
    """The messages of one call. Its task is cancelled when the client leaves."""

    def __init__(self, connection: GrpcConnection, number: int, headers: ResponseHeaders) -> None:
        self.connection: GrpcConnection = connection
        self.headers: ResponseHeaders = headers
        self.news: asyncio.Event = asyncio.Event()
        """Set when bytes have arrived, or more may be sent."""
        self.arrived: bytearray = bytearray()
        self.owed: int = 0
        """How many bytes the client has not been allowed to send again."""
        self.is_complete: bool = False
        self._number = number
        self._h2 = connection.h2
        self._has_begun = False

    async def read(self) -> bytes | None:
        """Return the next message; None if there is none. Raises `TooLarge` or `HttpError`."""
        if (prefix := await self._take(_PREFIX_BYTES)) is None:
            return None
        size, most = int.from_bytes(prefix[1:]), self.connection.shared.config.max_body_bytes
        if prefix[0]:  # As for HTTP: a small request could be a huge one.
            raise HttpError(501, "the request is compressed", hint="turn compression off")
        if size > most:
            raise TooLarge(f"the request has {size} bytes; the limit is {most}")
        message = await self._take(size)
        if message is not None:  # Otherwise long calls would use up the window of their connection.
            self.make_room()
        return message

    async def write(self, message: bytes) -> None:
        """Send a message. Raises `DeadlineExceeded` if the client stalls."""
        limit_s = self.connection.shared.config.stall_timeout_s
        h2, connection = self._h2, self.connection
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
                rest, until = rest[room:], None
                continue
            self.news.clear()
            until = until or asyncio.get_running_loop().time() + limit_s
            try:
                async with asyncio.timeout_at(until):
                    await (connection.writable if room > 0 else self.news).wait()
            except TimeoutError:
                raise DeadlineExceeded(f"the client read nothing for {limit_s:g} s") from None

    def end(self, trailers: ResponseHeaders) -> None:
        """End the call. Trailers need no room in the window, so this never waits."""
        self._h2.send_headers(
            self._number, trailers if self._has_begun else _HEAD + trailers, end_stream=True
        )
        if not self.is_complete:
            self._h2.reset_stream(self._number)

    def make_room(self) -> None:
        """Let the client send as much again as has arrived."""
        self._h2.acknowledge_received_data(self.owed, self._number)
        self.owed = 0
        self.connection.flush_soon()

    async def _take(self, size: int) -> bytes | None:
        while len(self.arrived) < size:
            if self.is_complete:
                return None
            self.make_room()
            self.news.clear()
            await self.news.wait()
        taken = bytes(self.arrived[:size])
        del self.arrived[:size]
        return taken


class GrpcConnection(AcceptedClient):
    """Runs `serve` for each call."""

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
        self._is_retired = self._is_closing = self._is_over = self._has_backlog = False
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
                self._work()

    def _work(self) -> None:
        """Handle the frames that have arrived. A few bytes can be a lot of work, so others get their turn."""
        had_backlog, self._has_backlog, until = self._has_backlog, False, self._monotonic() + _TURN_S
        try:
            while not (self._is_over or self._has_backlog) and (frame := self._frames.take()):
                for event in () if is_farewell(frame) else self.h2.receive_data(frame):
                    self._handle(event)
                self._has_backlog = self._monotonic() > until
        except (ProtocolError, ValueError):
            self.shared.malformed += 1
            self._hang_up()
        self.flush_soon()
        if self._has_backlog and not self._is_over:
            self.transport.pause_reading()
            self._loop.call_soon(self._work)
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
            stream.news.set()
            if isinstance(event, events.DataReceived):
                stream.arrived += event.data
                stream.owed += event.flow_controlled_length
            elif isinstance(event, events.StreamEnded):
                stream.is_complete = True
            elif isinstance(event, events.StreamReset):
                task.cancel()
        elif not number and isinstance(event, events.WindowUpdated | events.RemoteSettingsChanged):
            self.h2.encoder.header_table_size = min(self.h2.encoder.header_table_size, _TABLE_BYTES)
            for stream, _ in self._calls.values():
                stream.news.set()

    def _ended(self, number: int, task: asyncio.Task[None]) -> None:
        self.shared.tasks.discard(task)
        self._answered_at = self._loop.time()
        with suppress(ProtocolError):
            self._calls.pop(number)[0].make_room()
        if self._is_closing:
            self.close_idle()

    def flush_soon(self, added_bytes: int = 0) -> None:
        """Send what h2 has written, together with all else of this turn of the loop."""
        if self._unflushed is None:
            self._loop.call_soon(self._flush)
        self._unflushed = (self._unflushed or 0) + added_bytes
        if self._unflushed > _FLUSH_BYTES:
            self._flush()

    def _flush(self) -> None:
        self._unflushed = None
        if (data := self.h2.data_to_send()) and not self._is_over:
            self.transport.write(data)

    def retire(self) -> None:
        if not self._is_retired and not self._is_over:
            self._is_retired = True
            self._flush()
            self.transport.write(_LEAVING)

    def close_idle(self) -> None:
        self._is_closing = True
        if not self._calls:
            self._hang_up(linger=self._loop.time() - self._answered_at < self.shared.config.stall_timeout_s)

    def sweep(self, now: float) -> None:
        config, unread = self.shared.config, self.transport.get_write_buffer_size()
        phase = (
            None
            if self._calls and not unread
            else (unread, 0 if unread else self.h2.highest_inbound_stream_id)
        )
        if phase is None or phase != self._phase:
            self._phase, self._phase_since = phase, now
            return
        is_idle = not unread and not self._is_over and self.h2.highest_inbound_stream_id > 0
        limit_s = (
            config.keep_alive_s if is_idle else config.stall_timeout_s if unread else config.head_timeout_s
        )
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
        """Tell the client which calls were begun, and close. It may repeat any other.

        If a client sends anything to a closed socket, it loses the answers that are still on their way. So
        with `linger`, its bytes are dropped until it closes its own side, or `sweep` does.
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
