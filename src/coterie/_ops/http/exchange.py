"""One HTTP request and its response, as the gateway's routes see them."""

import asyncio
import math
from http import HTTPStatus
from typing import ClassVar

from coterie._core.ports.context import Metadata, Principal
from coterie._core.telemetry.tracing import Span

from .guard import RequestGuard
from .problems import HttpError, ResponseHeaders
from .request import Headers, Receive, Scope, Send

JSON: ResponseHeaders = [(b"content-type", b"application/json")]
OWN_SERVER = "coterie.server"
"""The ASGI extension that marks requests from the gateway's own server."""
PEER = "coterie.peer"
"""The ASGI scope key under which the gateway's own server puts the verified client certificate."""
WITHOUT_BODY = frozenset({HTTPStatus.NO_CONTENT, HTTPStatus.NOT_MODIFIED})
_TRY_AGAIN_LATER = 1013
"""The WebSocket close code "Try Again Later"."""


class Exchange:
    """An HTTP request, with methods to respond and a record of how much of the response was sent."""

    __slots__ = (
        "_lock",
        "credential",
        "expires",
        "extra",
        "guard",
        "headers",
        "metadata",
        "method",
        "operator",
        "path",
        "principal",
        "receive",
        "root",
        "scope",
        "send",
        "span",
        "status",
        "stream",
    )

    websocket: ClassVar[bool] = False

    def __init__(self, scope: Scope, receive: Receive, send: Send, guard: RequestGuard) -> None:
        self.receive: Receive = receive
        self.guard: RequestGuard = guard
        """Cancels the request if it takes too long, or if its client disconnects."""
        self.send: Send = send
        self._lock: asyncio.Lock | None = None
        self.scope: Scope = scope
        self.headers: Headers = dict(scope["headers"])
        self.method: str = scope.get("method", "GET")
        self.root: str = scope.get("root_path", "")
        self.path: str = _strip_root(self.root, scope["path"])
        self.extra: ResponseHeaders = []
        """Extra headers for the response, whether that is a result or an error."""
        self.principal: Principal | None = None
        """The caller, once `Access` has checked the request. None stands for the app itself."""
        self.operator: bool = False
        """Whether the console has admitted the caller, who may then see error details about the engine."""
        self.expires: float = math.inf
        """When the caller's credential expires, in seconds since 1970."""
        self.credential: str = ""
        """The Store key of the caller's API key or session; empty if the credential cannot be revoked."""
        self.metadata: Metadata | None = None
        """The trace, the principal and the request id, once `start_span` has been called."""
        self.span: Span | None = None
        self.status: int = 0
        """The status that was sent; 0 before that."""
        self.stream: StreamFormat | None = None

    @property
    def is_anonymous(self) -> bool:
        """Whether the caller sent no credentials to a gateway that has principals."""
        return self.principal is not None and not self.principal.name

    async def respond(self, status: int, headers: ResponseHeaders, body: bytes) -> None:
        """Send a whole response."""
        length = [] if status in WITHOUT_BODY else [(b"content-length", b"%d" % len(body))]
        start = {"type": "http.response.start", "status": status, "headers": headers + self.extra + length}
        await self.send(start)
        self.status = status
        # The response to HEAD has the length of the body, but not the body.
        await self.send({"type": "http.response.body", "body": b"" if self.method == "HEAD" else body})

    async def is_read(self) -> bool:
        """Return whether the method is GET or HEAD. `answer_other_method` handles any other method."""
        if self.method not in {"GET", "HEAD"}:
            await self.answer_other_method(b"GET, HEAD, OPTIONS")
        return self.method in {"GET", "HEAD"}

    async def answer_other_method(self, allowed: bytes) -> None:
        """Answer OPTIONS with the `allowed` methods; raise a 405 for any other method."""
        if self.method != "OPTIONS":
            raise HttpError(
                405,
                f"{self.path} does not allow the method {self.method[:20]}",
                hint=f"allowed methods: {allowed.decode()}",
                headers=[(b"allow", allowed)],
            )
        await self.respond(204, [(b"allow", allowed)], b"")

    async def start_stream(self, stream: StreamFormat) -> None:
        """Send the head of a streamed response, unless that was done before."""
        if self._lock is None:
            self._lock = asyncio.Lock()
        async with self._lock:
            if self.status:
                return
            headers = [
                (b"content-type", stream.content_type),
                (b"cache-control", b"no-store"),
                (b"x-accel-buffering", b"no"),  # Otherwise some proxies hold items back.
                *self.extra,
            ]
            await self.send({"type": "http.response.start", "status": 200, "headers": headers})
            self.status = 200
            self.stream = stream

    async def send_part(self, part: bytes, *, more: bool = True) -> None:
        """Send a part of a streamed response. Waits while the client is slow to read."""
        await self.send({"type": "http.response.body", "body": part, "more_body": more})

    async def end_stream(self, problem: bytes) -> None:
        """Finish a streamed response that has failed. `problem` is the problem details in JSON."""
        await self.send_part(self.stream.error(problem) if self.stream else b"", more=False)


class WebSocketExchange(Exchange):
    """A WebSocket exchange. Stream parts become text messages, and `respond` rejects the handshake."""

    __slots__ = ()

    websocket = True

    async def respond(self, status: int, headers: ResponseHeaders, body: bytes) -> None:
        self.status: int = status
        if "websocket.http.response" in self.scope.get("extensions", ()):
            await self.send({"type": "websocket.http.response.start", "status": status, "headers": headers})
            await self.send({"type": "websocket.http.response.body", "body": body})
        else:
            await self.send({"type": "websocket.close"})  # The server answers 403.

    async def start_stream(self, stream: StreamFormat) -> None:
        await self.send({"type": "websocket.accept"})
        self.status = HTTPStatus.SWITCHING_PROTOCOLS.value
        self.stream: StreamFormat | None = stream

    async def send_part(self, part: bytes, *, more: bool = True) -> None:
        await self.send({"type": "websocket.send", "text": part.decode()})

    async def end_stream(self, problem: bytes) -> None:
        await self.send_part(b'{"type":"error","problem":%b}' % problem)
        await self.send({"type": "websocket.close", "code": _TRY_AGAIN_LATER})


class StreamFormat:
    """The wire format of a stream's items, its end and an error."""

    __slots__ = ("_end", "_error", "_item", "content_type")

    def __init__(self, content_type: bytes, *, item: bytes, error: bytes, end: bytes) -> None:
        self.content_type: bytes = content_type
        self._item = item
        self._error = error
        self._end = end

    def item(self, encoded: bytes) -> bytes:
        return self._item % encoded

    def error(self, problem: bytes) -> bytes:
        return self._error % problem

    def end(self) -> bytes:
        return self._end


NDJSON = StreamFormat(b"application/x-ndjson", item=b"%b\n", error=b'{"$error":%b}\n', end=b"")
"""One JSON item per line. An error is a last line with the key `$error`, which no field can have."""


def _strip_root(root: str, path: str) -> str:
    # A mounted app receives the full path, including the prefix `root` under which it is mounted.
    if root and path.startswith(root):
        rest = path[len(root) :]
        if not rest or rest[0] == "/":
            return rest or "/"
    return path
