"""Connections of the HTTP server: aiohttp reads and writes HTTP/1.1, within the limits of the gateway."""

import asyncio
import logging
from contextlib import suppress
from email.utils import formatdate
from http import HTTPStatus
from typing import cast

import msgspec
from aiohttp import web

from coterie._core.errors import Overloaded

from .accepted import AcceptedClient, AcceptedConnections, too_many_connections
from .access import OPEN_PATHS
from .asgi import HttpCall
from .exchange import PEER
from .handler import SENT, RequestHandler, head_too_large, invalid
from .problems import PROBLEM_HEADERS, HttpError, ResponseHeaders, coterie_problem, http_problem
from .websocket import WebSocketCall, wants_websocket

_log = logging.getLogger("coterie.gateway")


class HttpConnection(AcceptedClient):
    """One HTTP/1.1 connection. `sweep` checks its time limits about once a second."""

    def __init__(self, shared: AcceptedConnections) -> None:
        super().__init__(shared)
        self._handler = RequestHandler(self._answer, self._refuse, shared.config.max_head_bytes)
        self._call: HttpCall | None = None
        """The request that is being answered, or whose body is still arriving."""
        self._answered = 0
        self._half_closed = False
        self._buffered = 0
        """The bytes received since a request started or its body last advanced.

        They are counted here because aiohttp buffers them, and limits only each line of a head or a trailer.
        """
        self._phase: tuple[str, int] | None = None
        self._phase_since = 0.0

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._handler.connection_made(transport)
        super().connection_made(transport)

    def connection_lost(self, exc: Exception | None) -> None:
        super().connection_lost(exc)
        self._end()
        self._handler.connection_lost(exc)

    def eof_received(self) -> bool:
        """Stay open for a request that is about to start. Health probes half-close that early."""
        self._half_closed = True
        return self._call is None and self._busy and self.transport.can_write_eof()  # TLS cannot half-close.

    def buffer_updated(self, nbytes: int) -> None:
        handler = self._handler
        if not handler.connected:
            return
        body = handler.body
        before = body.total_bytes, body.is_eof()
        handler.data_received(bytes(self._read[:nbytes]))
        if self._call is None or self._call.status != HTTPStatus.SWITCHING_PROTOCOLS:
            if (body.total_bytes, body.is_eof()) == before:
                self._buffered += nbytes
            else:  # The body has advanced.
                self._buffered = 0
            self._check()

    def _check(self) -> None:
        """Refuse a broken body or an oversized head. Pause reading if the client pipelines too far ahead."""
        handler = self._handler
        most = self.shared.config.max_head_bytes
        if handler.has_broken_body:
            self._refuse(invalid("its body cannot be read"))
        elif self._buffered > most:
            if handler.body.is_eof() and self._busy:
                self.transport.pause_reading()
            else:
                self._refuse(head_too_large(most))

    async def _answer(self, request: web.BaseRequest) -> web.StreamResponse:
        shared = self.shared
        task = cast("asyncio.Task[object]", asyncio.current_task())
        shared.tasks.add(task)
        try:
            if (call := self._begin(request)) is not None:
                await self._run(call, request)
        finally:
            shared.tasks.discard(task)
            self._call = None
            self._answered += 1
        self._check()
        return SENT

    def _begin(self, request: web.BaseRequest) -> HttpCall | None:
        """Return the call for the next request in the pipeline, or None if the connection closes instead."""
        self.shared.silent.discard(self)
        # The client has half-closed, so only a request that needs no waiting is still answered.
        if self._half_closed:
            asyncio.get_running_loop().call_soon(self.hang_up)
        if not self._handler.has_queue:
            if self._buffered > self.shared.config.max_head_bytes:
                self.transport.resume_reading()
            self._buffered = 0
        self._check()
        if not self._handler.connected:
            return None
        is_websocket = wants_websocket(request) and self.shared.takes_websocket(request.path)
        kind = WebSocketCall if is_websocket else HttpCall
        try:
            call = kind(request, self.writable, self._must_close)
        except HttpError as error:
            self._refuse(error)
            return None
        if self in self.shared.excess and call.scope["path"] not in OPEN_PATHS:
            self._refuse(too_many_connections())
            return None
        call.scope[PEER] = self.peer
        self._call = call
        return call

    async def _run(self, call: HttpCall, request: web.BaseRequest) -> None:
        try:
            await self.shared.app(call.scope, call.receive, call.send)
        except Exception:  # noqa: BLE001 - the gateway answers errors itself, so this is a bug
            _log.exception("the gateway failed while handling %r", call.scope["path"])
        if not self._handler.connected:
            return
        if not call.finished.is_set():
            self.hang_up()  # The client sees that the response is cut off.
        elif not call.is_last and not self.shared.draining:
            if not request.content.is_eof():
                with suppress(Exception):  # The connection has closed.
                    await request.release()
        elif request.content.is_eof():
            self.hang_up()
        else:
            self._linger()

    def _must_close(self) -> bool:
        return self.shared.draining or self in self.shared.excess or self._handler.may_have_trailers

    @property
    def _busy(self) -> bool:
        """Whether a request is being answered or is queued."""
        handler = self._handler
        if self._call is not None and self._call.finished.is_set() and not handler.body.is_eof():
            return False
        return handler.connected and (handler.begun > self._answered or handler.has_queue)

    def _end(self) -> None:
        """Stop reading and responding, and notify the app of the disconnect."""
        self._handler.detach()
        self.writable.set()
        if self._call is not None:
            self._call.finished.set()

    def hang_up(self) -> None:
        """Close the connection. Closing asyncio's TLS transport a second time would break its `abort`."""
        self._end()
        if not self.transport.is_closing():
            self.transport.close()

    def _linger(self) -> None:
        # Closing a connection with unread bytes resets it, and the client would lose the response. So close
        # only the write side, and discard further bytes until the client or `sweep` closes the connection.
        self._end()
        if self._half_closed:
            self.hang_up()
        elif not self.transport.is_closing():
            self.transport.resume_reading()
            if self.transport.can_write_eof():  # TLS cannot half-close.
                self.transport.write_eof()

    def close_idle(self) -> None:
        if not self._busy:
            self.hang_up()

    def sweep(self, now: float) -> None:
        phase = self._waits_for()
        if phase != self._phase:
            self._phase = phase
            self._phase_since = now
            return
        if phase is None:
            return
        config = self.shared.config
        limits = {"unread": config.stall_timeout_s, "idle": config.keep_alive_s}
        limit_s = limits.get(phase[0], config.head_timeout_s)
        if now - self._phase_since < limit_s:
            return
        if phase[0] == "idle":
            self.hang_up()
            return
        self.shared.overdue += 1
        if phase[0] == "head" and self._buffered:
            self._refuse(HttpError(408, f"the request headers did not arrive within {limit_s:g} s"))
        else:
            self.transport.abort()

    def _waits_for(self) -> tuple[str, int] | None:
        """Return what the connection is waiting for from its client, and a progress marker.

        The marker changes as long as the client makes progress. Returns None while a request is being
        answered.
        """
        if unread := self.transport.get_write_buffer_size():
            return "unread", unread
        if not self._handler.connected or self.transport.is_closing():
            return "end", 0
        if self._busy:
            return None  # The request has its own deadline.
        if not self._handler.body.is_eof():
            return "rest of a body", self._answered
        return ("head" if self._buffered or not self._answered else "idle"), self._answered

    def _refuse(self, error: HttpError | Overloaded) -> None:
        """Respond with problem details, unless a response has started, and close the connection.

        The response is written by hand because aiohttp can only answer a request whose head is complete.
        """
        if not self._handler.connected:
            return
        if isinstance(error, HttpError):
            problem = http_problem(error)
            headers = ResponseHeaders()
            if problem.status != HTTPStatus.REQUEST_TIMEOUT:
                self.shared.malformed += 1
        else:
            problem, headers = coterie_problem(error, 503)
        if not self.transport.is_closing() and (self._call is None or not self._call.status):
            body = msgspec.json.encode(problem)
            lines = [
                f"HTTP/1.1 {problem.status} {HTTPStatus(problem.status).phrase}".encode(),
                f"date: {formatdate(usegmt=True)}".encode(),
                *(b"%b: %b" % header for header in (*PROBLEM_HEADERS, *headers)),
                b"content-length: %d" % len(body),
                b"connection: close",
            ]
            self.transport.write(b"\r\n".join([*lines, b"", body]))
        self._linger()
