"""Connections of the HTTP server: h11 reads the requests, and an ASGI app answers one after the other."""

from __future__ import annotations

import asyncio
import functools
import logging
import re
from collections.abc import Callable
from email.utils import formatdate
from http import HTTPStatus
from typing import cast
from urllib.parse import unquote

import h11
import msgspec

from ..errors import Overloaded
from ..ports.background import wait_at_most
from ..ports.forks import own_descriptor, return_to_children
from ..ports.repeats import Repeats
from .access import OPEN_PATHS
from .config import GatewayConfig
from .exchange import DRAINS, EDGE, PEER, TOPICS, ResponseHeaders
from .floods import SilentConnections, host_of
from .problems import PROBLEM_HEADERS, HttpError, Problem, coterie_problem, http_problem
from .request import ASGIApp, Message, Scope
from .websocket import WebSocket

__all__ = ["Connections", "HttpConnection"]

_log = logging.getLogger("coterie.gateway")
_READ_BYTES = 16 * 1024
"""How much is read at once. asyncio would read 256 KiB; if they came in tiny chunks, h11 would hold up the
event loop for half a second."""
_MAX_BUFFERED = 64 * 1024
"""How many bytes wait for the app before the client has to."""
_CLOSE_S = 0.5
"""How long the client of a WebSocket may take to confirm its end."""
_EXTENSIONS: dict[str, object] = {"websocket.http.response": {}, DRAINS: {}}
_PARTS = (h11.Request, h11.Data, h11.EndOfMessage)
_PHRASES = {each.value: each.phrase.encode() for each in HTTPStatus}
_CLOSE = (b"connection", b"close")
_TARGET = re.compile(rb"(?:https?://([^/?#]+))?(/[^?#]*|\*)(?:\?([^#]*))?", re.IGNORECASE)
_AMBIGUOUS = re.compile(rb"\n(?:(?<!\r\n)|[\t ]|content-length:[^\r]*,)", re.IGNORECASE)
"""What h11 accepts in a head and does not show, though a proxy may read it in another way: a line feed alone,
a folded line, and a list of lengths."""


@functools.lru_cache(maxsize=16)
def _date(time_s: float) -> bytes:
    return formatdate(time_s, usegmt=True).encode()


class Connections:
    """What all connections of a server share: limits, counters, and the app."""

    def __init__(self, config: GatewayConfig, app: ASGIApp) -> None:
        self.config = config
        self.app = app
        self.open: set[HttpConnection] = set()
        self.silent: SilentConnections[HttpConnection] = SilentConnections()
        self.excess: dict[HttpConnection, None] = {}
        """Those that came when there were too many, the oldest first. They get only a health check."""
        self.repeats: Repeats = Repeats()
        self.tasks: set[asyncio.Task[None]] = set()
        self.changed: asyncio.Event = asyncio.Event()
        """Set when a connection is lost."""
        self.time_s: float = 0.0
        """The wall clock, about once a second."""
        self.draining = False
        self.malformed = 0
        self.refused = 0
        self.overdue = 0


class HttpConnection(asyncio.BufferedProtocol):
    """One connection. Its time limits are checked by `sweep`, about once a second."""

    transport: asyncio.Transport

    def __init__(self, shared: Connections) -> None:
        self.shared = shared
        self._http = h11.Connection(h11.SERVER, shared.config.max_head_bytes)
        self._read = memoryview(bytearray(_READ_BYTES))  # asyncio's TLS writes to slices of it.
        self._request: _Request | None = None
        """The latest request."""
        self._upgraded: Callable[[bytes], None] | None = None
        """Takes what arrives after an upgrade. To h11, the request that asked for it stays unanswered."""
        self._lone_line_ends = False
        """Whether a CR without LF, or a LF without CR, has arrived."""
        self.writable: asyncio.Event = asyncio.Event()
        self.writable.set()
        self._phase: tuple[str, int] | None = None
        self._phase_since = 0.0

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast("asyncio.Transport", transport)
        self._peer = transport.get_extra_info("peercert")
        self._descriptor = own_descriptor(transport)
        shared, most = self.shared, self.shared.config.max_connections
        shared.open.add(self)
        host = host_of(transport)
        if len(shared.open) > most:
            shared.refused += 1
            if shared.repeats.admit("full", asyncio.get_running_loop().time()):
                _log.warning("the gateway refuses connections: %s exceeded max_connections (%d)", host, most)
            if (silent := shared.silent.evict(for_host=host)) is not None:
                silent.transport.abort()
            else:
                shared.excess[self] = None
            if len(shared.excess) > most:
                oldest = next(iter(shared.excess))
                del shared.excess[oldest]
                oldest.transport.abort()
        shared.silent.add(self, host)

    def connection_lost(self, exc: Exception | None) -> None:
        return_to_children(self._descriptor)
        self.shared.open.discard(self)
        self.shared.excess.pop(self, None)
        self.shared.silent.discard(self)
        self.shared.changed.set()
        self.writable.set()
        if self._request is not None:
            self._request.finish()

    def pause_writing(self) -> None:
        self.writable.clear()

    def resume_writing(self) -> None:
        self.writable.set()

    def get_buffer(self, sizehint: int) -> memoryview:
        return self._read

    def buffer_updated(self, nbytes: int) -> None:
        if self._upgraded is not None:
            self._upgraded(bytes(self._read[:nbytes]))
        elif self._http.our_state is not h11.CLOSED:
            data = bytes(self._read[:nbytes])
            if not data.count(b"\n") == data.count(b"\r\n") == data.count(b"\r"):
                self._lone_line_ends = True
            self._http.receive_data(data)
            self._advance()

    def _advance(self) -> None:
        """Go on with what has arrived: the rest of a body, or the next request."""
        try:
            while event := self._next_event():
                if isinstance(event, h11.Request):
                    self._begin(event)
                elif self._request is not None:
                    self._request.add_body(event)
        except h11.RemoteProtocolError as error:
            self.shared.malformed += 1
            status, detail = 400, f"this is not a valid request: {error}"[:200]
            if error.error_status_hint == 431:
                status, detail = 431, f"the head has more than {self.shared.config.max_head_bytes} bytes"
            self._refuse(http_problem(HttpError(status, detail)))
        except Overloaded as error:
            self._refuse(*coterie_problem(error, 503))

    def _next_event(self) -> h11.Request | h11.Data | h11.EndOfMessage | None:
        """Return the next part of a request; None if it has not arrived, or if its turn has not come."""
        http = self._http
        ours, theirs = http.our_state, http.their_state
        if ours is h11.MUST_CLOSE or (ours is h11.DONE and self._last):
            self._close()
            return None
        if theirs is not h11.SEND_BODY:
            waiting = http.trailing_data[0]
            if ours is theirs is h11.DONE:
                http.start_next_cycle()
            elif theirs is not h11.IDLE:
                if len(waiting) > _MAX_BUFFERED:
                    self.transport.pause_reading()
                return None
            if not waiting:
                return None
            if _AMBIGUOUS.search(waiting.partition(b"\r\n\r\n")[0]):
                raise h11.RemoteProtocolError("ambiguous lines in the head")
        event = http.next_event()
        return event if isinstance(event, _PARTS) else None

    def _begin(self, head: h11.Request) -> None:
        scope = _scope(head)
        if self in self.shared.excess and scope["path"] not in OPEN_PATHS:
            raise Overloaded(
                "there are too many connections", hint="try again later, or keep fewer connections open"
            )
        if self._request is None:
            self.shared.silent.discard(self)
        scope[PEER] = self._peer
        self._request = _Upgrade(self, scope, head) if _wants_websocket(scope) else _Request(self, scope)
        task = asyncio.create_task(self._request.run(self.shared.app))
        self.shared.tasks.add(task)
        task.add_done_callback(self.shared.tasks.discard)

    def upgrade(self, received: Callable[[bytes], None]) -> None:
        """Pass everything behind the present request to another protocol."""
        self._upgraded = received
        self.transport.resume_reading()
        received(self._http.trailing_data[0])

    def read_on(self) -> None:
        """Let the client send more of the body."""
        if self._http.they_are_waiting_for_100_continue:
            permission = h11.InformationalResponse(status_code=100, headers=[], reason=b"Continue")
            self.transport.write(self._http.send(permission))
        self.transport.resume_reading()

    def respond(self, start: Message | None, body: bytes, *, more: bool = False) -> None:
        """Write a part of a response. `start` is its status and its headers, for the first part."""
        events: list[h11.Response | h11.Data | h11.EndOfMessage] = [h11.Data(data=body)]
        if start is not None:
            status, headers = start["status"], [(b"date", _date(self.shared.time_s)), *start["headers"]]
            if self._last and _CLOSE not in headers:
                headers.append(_CLOSE)
            reason = _PHRASES.get(status, b"")
            events.insert(0, h11.Response(status_code=status, headers=headers, reason=reason))
        if not more:
            events.append(h11.EndOfMessage())
        self.transport.write(b"".join([self._http.send(event) for event in events]))
        if not more:
            if self._request is not None:
                self._request.finish()
            self.transport.resume_reading()
            self._advance()

    @property
    def _last(self) -> bool:
        """Whether the connection is closed after the present response."""
        # Between chunks, h11 and a proxy may read a lone CR or LF in different ways, and then disagree about
        # where the next request begins.
        doubtful = self._lone_line_ends and self._request is not None and self._request.chunked
        # A client that waits for permission to send its body may also continue with the next request instead.
        unwanted = self.shared.draining or self in self.shared.excess
        return unwanted or doubtful or self._http.they_are_waiting_for_100_continue

    @property
    def _busy(self) -> bool:
        """Whether a request is being answered."""
        return self._http.our_state in {h11.SEND_RESPONSE, h11.SEND_BODY}

    def hang_up(self) -> None:
        """Close the connection. Closing asyncio's TLS transport a second time would break its `abort`."""
        if not self.transport.is_closing():
            self.transport.close()

    def close_idle(self) -> None:
        """Close the connection unless a request is being answered."""
        if not self._busy:
            self.hang_up()

    def sweep(self, now: float) -> None:
        """Close a connection that makes no progress. Called about once a second."""
        phase = self._waits_for()
        if phase != self._phase:
            self._phase, self._phase_since = phase, now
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
        if phase[0] == "head" and self._http.trailing_data[0]:
            self._refuse(http_problem(HttpError(408, f"the head did not arrive within {limit_s:g} s")))
        else:
            self.transport.abort()

    def _waits_for(self) -> tuple[str, int] | None:
        """Return what the connection waits for from its client; None while a request is being answered.

        The number changes as long as the client makes progress.
        """
        http = self._http
        if http.our_state is h11.CLOSED:
            return "end", 0
        if unread := self.transport.get_write_buffer_size():
            return "unread", unread
        if self.transport.is_closing():
            return "end", 0
        if self._busy:
            return None  # That has a deadline of its own.
        if http.their_state is h11.SEND_BODY:
            return "rest of a body", id(self._request)
        return ("head" if http.trailing_data[0] or self._request is None else "idle"), id(self._request)

    def _refuse(self, problem: Problem, headers: ResponseHeaders | None = None) -> None:
        body = msgspec.json.encode(problem)
        headers = [*PROBLEM_HEADERS, *(headers or []), (b"content-length", b"%d" % len(body)), _CLOSE]
        try:
            self.respond({"status": problem.status, "headers": headers}, body)
        except h11.LocalProtocolError:  # A response has begun, or the request was HEAD, which takes no body.
            if self._request is not None:
                self._request.finish()
            self.hang_up()

    def _close(self) -> None:
        if self._http.their_state in {h11.DONE, h11.MUST_CLOSE}:
            self.hang_up()
            return
        # Closing a connection with unread bytes resets it, and the client would not get the answer. So only
        # this side is closed. Further bytes are dropped until the client closes its side, or `sweep` does.
        self._http.send(h11.ConnectionClosed())
        if self.transport.can_write_eof():  # TLS cannot.
            self.transport.write_eof()


class _Request:
    """One request, as an ASGI app receives and answers it."""

    def __init__(self, connection: HttpConnection, scope: Scope) -> None:
        self._connection = connection
        self._scope = scope
        self.chunked = (b"transfer-encoding", b"chunked") in scope["headers"]
        self._body = bytearray()
        """What has arrived of the body and was not received by the app."""
        self._more = True
        """Whether more of the body will arrive."""
        self._news = asyncio.Event()
        """Set when there is something for the app to receive."""
        self._start: Message | None = None
        """The status and headers of the response, until they are sent."""
        self._finished = False
        """Whether the whole response was written, or nobody waits for it."""

    def add_body(self, event: h11.Data | h11.EndOfMessage) -> None:
        if self._finished:
            return  # After the response nobody wants the rest.
        if isinstance(event, h11.Data):
            self._body += event.data
            if len(self._body) > _MAX_BUFFERED:
                self._connection.transport.pause_reading()
        else:
            self._more = False
        self._news.set()

    def finish(self) -> None:
        """Tell the app that nobody waits for more of its answer."""
        self._finished = True
        self._news.set()

    async def run(self, app: ASGIApp) -> None:
        try:
            await app(self._scope, self.receive, self.send)
        except Exception:  # noqa: BLE001 - the gateway answers errors itself, so this is a bug
            _log.exception("the gateway failed while it answered %s", self._scope["path"])
        finally:
            if not self._finished:  # The client sees that the response is cut off.
                self.finish()
                self._connection.hang_up()

    async def receive(self) -> Message:
        if not self._news.is_set():
            self._connection.read_on()
            await self._news.wait()
        if self._finished:
            return {"type": "http.disconnect"}
        self._news.clear()
        body, self._body = bytes(self._body), bytearray()
        return {"type": "http.request", "body": body, "more_body": self._more}

    async def send(self, message: Message) -> None:
        connection = self._connection
        await connection.writable.wait()
        if self._finished:
            return
        if message["type"] == "http.response.start":
            self._start = message  # By the rules of ASGI it is sent with the first part of the body.
            return
        start, self._start = self._start, None
        connection.respond(start, message.get("body", b""), more=message.get("more_body", False))


class _Upgrade(_Request):
    """A request for a WebSocket. Until the app accepts it, it can be refused like any other request."""

    def __init__(self, connection: HttpConnection, scope: Scope, head: h11.Request) -> None:
        super().__init__(connection, {**scope, "type": "websocket"})
        self._websocket = WebSocket(
            head, connection.transport, self._news.set if scope["path"] == EDGE else None
        )

    async def receive(self) -> Message:
        await (
            super().receive()
        )  # It returns for the empty body, for each message, and when the client has left.
        if (message := self._websocket.take()) is not None:
            return {"type": "websocket.receive", "bytes": message}
        return {"type": "websocket.disconnect" if self._finished else "websocket.connect"}

    async def send(self, message: Message) -> None:
        kind = message["type"].removeprefix("websocket.")
        if kind.startswith("http."):
            await super().send({**message, "type": kind})
            return
        await self._connection.writable.wait()
        if self._finished or self._connection.transport.is_closing():
            return
        self._websocket.send(message)
        if kind == "accept":
            self._connection.upgrade(self._websocket.received)
        elif kind == "close":
            await wait_at_most(self._news, _CLOSE_S)


def _wants_websocket(scope: Scope) -> bool:
    """Return whether a request is the handshake of a WebSocket. Other upgrades are ignored."""
    if scope["method"] != "GET" or not (scope["path"].startswith(TOPICS) or scope["path"] == EDGE):
        return False
    headers = dict(scope["headers"])
    has_body = b"transfer-encoding" in headers or headers.get(b"content-length", b"0") != b"0"
    return headers.get(b"upgrade", b"").lower() == b"websocket" and not has_body


def _scope(head: h11.Request) -> Scope:
    """Return a request as ASGI describes it; refuse one that a proxy may have read in another way."""
    headers = list(head.headers)
    known = dict(headers)
    length = known.get(b"content-length", b"")
    if head.http_version not in {b"1.0", b"1.1"}:
        raise h11.RemoteProtocolError("its version is not 1.0 or 1.1")
    if len(length) > 15 or (b"transfer-encoding" in known and (length or head.http_version == b"1.0")):
        raise h11.RemoteProtocolError("the length of the body is ambiguous or too large")
    target = _TARGET.fullmatch(head.target)
    if target is None or (target[2] == b"*" and head.method != b"OPTIONS"):
        raise h11.RemoteProtocolError("its target is not a path")
    if target[1] not in {None, known.get(b"host")}:
        raise h11.RemoteProtocolError("the header Host is not the host of the target")
    return {
        "type": "http",
        "asgi": {"version": "3.0", "spec_version": "2.3"},
        "http_version": head.http_version.decode(),
        "method": head.method.decode(),
        "path": unquote(target[2].decode()),
        "raw_path": target[2],
        "query_string": target[3] or b"",
        "headers": headers,
        "extensions": _EXTENSIONS,
    }
