"""Translates a gRPC call into an ASGI request to the HTTP gateway, and the response back into gRPC."""

import asyncio
import re
from contextlib import suppress
from urllib.parse import quote

import msgspec
from grpc import StatusCode

from coterie._core.telemetry.tracing import trace_header_names
from coterie._ops.http.exchange import PEER
from coterie._ops.http.problems import HttpError, Problem, ResponseHeaders, coterie_problem, internal_problem
from coterie._ops.http.request import AsgiMessage, Disconnected
from coterie.errors import DeadlineExceeded, InvalidArgument

from .connection import GrpcStream
from .schema import Rpc

_CODES = {
    400: StatusCode.INVALID_ARGUMENT,
    401: StatusCode.UNAUTHENTICATED,
    403: StatusCode.PERMISSION_DENIED,
    404: StatusCode.NOT_FOUND,
    408: StatusCode.DEADLINE_EXCEEDED,
    413: StatusCode.RESOURCE_EXHAUSTED,
    422: StatusCode.INVALID_ARGUMENT,
    429: StatusCode.RESOURCE_EXHAUSTED,
    431: StatusCode.RESOURCE_EXHAUSTED,
    501: StatusCode.UNIMPLEMENTED,
    502: StatusCode.UNKNOWN,
    503: StatusCode.UNAVAILABLE,  # Meshes retry this code. The gateway uses 503 only for `not_applied`.
    504: StatusCode.DEADLINE_EXCEEDED,
}
_HEADERS = {b"authorization", b"idempotency-key", b"x-request-id"}
"""The gRPC metadata keys that are forwarded to the gateway as HTTP headers, besides the trace context."""
_TRAILERS = {b"retry-after", b"x-request-id"}
_TIMEOUT = re.compile(rb"([0-9]{1,8})([HMSmun])")
_UNITS_S = {b"H": 3600, b"M": 60, b"S": 1, b"m": 1e-3, b"u": 1e-6, b"n": 1e-9}
# Streams are asked for as server-sent events: unlike lines of JSON, they never mistake an item for an error.
_ITEM = b"data: "
_ERROR = b"event: error\ndata: "
_MAX_DETAIL_BYTES = 2000
"""The size limit of an error message. Percent-encoding can triple it, and trailers must fit in 8 KiB."""
_MAX_FIELDS_BYTES = 500
_UNSENDABLE = msgspec.structs.replace(
    internal_problem(""), detail="The result cannot be sent as protobuf.", hint="see the log of the node"
)


class GrpcCall:
    """One gRPC call. Its request message is read only after the gateway has authenticated the caller."""

    def __init__(self, stream: GrpcStream) -> None:
        self.stream: GrpcStream = stream
        self.problem: Problem | None = None
        """The error that the call's trailers will report, or None for success."""
        self._shared = stream.connection.shared
        self._rpc: Rpc | None = None
        self._was_read = False
        self._status = 0
        self._trailers: ResponseHeaders = []

    async def answer(self, rpc: Rpc, timeout: bytes | None) -> None:
        """Call a method, and send its response or its stream. `timeout` is the header `grpc-timeout`."""
        self._rpc = rpc
        method = rpc.method
        config = self._shared.config
        headers = [(b"content-type", b"application/json"), (b"accept", b"text/event-stream")]
        if timeout is not None:
            given = _TIMEOUT.fullmatch(timeout)
            if given is None:
                raise HttpError(400, "grpc-timeout must be a number with a unit, such as 500m")
            most_s = config.stream_timeout_s if method.streaming else config.max_timeout_s
            timeout_s = min(max(int(given[1]) * _UNITS_S[given[2]], 1e-6), most_s)
            headers.append((b"coterie-timeout", b"%.9f" % timeout_s))
        await self.request("POST", f"/{method.service}/{method.name}", *headers)

    async def request(self, method: str, path: str, *more: tuple[bytes, bytes]) -> int:
        """Send the gateway a request with the caller's credentials, and return the status of its answer."""
        forwarded = _HEADERS | {name.encode() for name in trace_header_names()}
        headers = [each for each in self.stream.headers if each[0] in forwarded]
        # The gateway's Host check guards against browsers, which cannot speak gRPC, so pass a trusted host.
        headers += [(b"host", (self._shared.config.trusted_hosts or ["localhost"])[0].encode()), *more]
        scope = {"type": "http", "method": method, "path": path, "query_string": b"", "headers": headers}
        await self._shared.app({**scope, PEER: self.stream.connection.peer}, self._receive, self._send)
        return self._status

    def end(self) -> None:
        """End the call by sending the trailers with its gRPC status."""
        problem = self.problem
        if problem is None:
            self.stream.end([(b"grpc-status", b"0"), *self._trailers])
            return
        other = StatusCode.FAILED_PRECONDITION if problem.status < 500 else StatusCode.INTERNAL
        detail = f"{problem.detail} ({problem.hint})" if problem.hint else problem.detail
        fields = msgspec.json.encode(problem.fields).decode() if problem.fields else ""
        detail = detail or fields
        texts = {
            b"grpc-status": str(_CODES.get(problem.status, other).value[0]),
            b"grpc-message": detail.encode()[:_MAX_DETAIL_BYTES].decode(errors="ignore"),
            b"coterie-code": problem.code,
            b"coterie-outcome": problem.outcome,
            b"coterie-fields": fields if len(fields.encode()) <= _MAX_FIELDS_BYTES else "",
        }
        own = [(name, quote(text, safe="/:[]").encode()) for name, text in texts.items() if text]
        self.stream.end(own + self._trailers)

    async def _receive(self) -> AsgiMessage:
        if self._was_read or self._rpc is None:
            await asyncio.Event().wait()  # The call is cancelled when its client leaves.
        self._was_read = True
        self._shared.silent.discard(self.stream.connection)  # Protects the connection from eviction.
        request = await self.stream.read()
        if request is None or self._rpc is None:
            raise InvalidArgument("the gRPC call has no request message")
        return {
            "type": "http.request",
            "body": self._rpc.arguments(request, self._shared.config.max_body_bytes),
        }

    async def _send(self, message: AsgiMessage) -> None:
        if message["type"] == "http.response.start":
            self._status = message["status"]
            self._trailers = [each for each in message["headers"] if each[0] in _TRAILERS]
            return
        body: bytes = message["body"]
        if self._status != 200 or body.startswith(_ERROR):
            with suppress(msgspec.ValidationError):  # `/readyz` has a body of its own.
                self.problem = msgspec.json.decode(body.removeprefix(_ERROR), type=Problem)
        elif self._rpc is not None and (body.startswith(_ITEM) or not self._rpc.method.streaming):
            self.problem = _UNSENDABLE  # The gateway logs why, if the next line raises.
            response = self._rpc.response(body.removeprefix(_ITEM))
            self.problem = None
            try:
                await self.stream.write(response)
            except DeadlineExceeded as error:
                self.problem = coterie_problem(error, 504)[0]
                raise Disconnected from None
