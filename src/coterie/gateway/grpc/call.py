"""A call of gRPC as a request to the gateway, which authenticates, limits, traces and answers it."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import NoReturn
from urllib.parse import quote

import grpc
import msgspec
from grpc import StatusCode

from ...errors import DeadlineExceeded, InvalidArgument
from ..app import Gateway
from ..config import GatewayConfig
from ..exchange import PEER
from ..problems import Problem, internal_problem
from ..request import Disconnected, Message
from .schema import Rpc
from .tls import peer_of

__all__ = ["GrpcCall"]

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
    503: StatusCode.UNAVAILABLE,  # Meshes repeat this code. The gateway has 503 only for `not_applied`.
    504: StatusCode.DEADLINE_EXCEEDED,
}
_HEADERS = {"authorization", "idempotency-key", "coterie-seen", "coterie-stale"}
_HEADERS |= {"traceparent", "tracestate", "baggage", "x-request-id"}
"""The metadata that the gateway gets to see."""
_TRAILERS = {b"coterie-seen", b"retry-after", b"x-request-id"}
# Streams are asked for as server-sent events: unlike lines of JSON, they never mistake an item for an error.
_ITEM, _ERROR = b"data: ", b"event: error\ndata: "
_MAX_DETAIL_BYTES = 2000
"""A byte can become three, and clients refuse trailers beyond 8 KiB."""
_UNSENDABLE = msgspec.structs.replace(
    internal_problem(""), detail="The result cannot be sent as protobuf.", hint="see the log of the node"
)


class GrpcCall:
    """One call. It reads its request only when the gateway asks for that, after authentication."""

    def __init__(
        self, gateway: Gateway, config: GatewayConfig, context: grpc.aio.ServicerContext[bytes, bytes]
    ) -> None:
        self._gateway = gateway
        self._config = config
        self._context = context
        self._rpc: Rpc | None = None
        self._was_read = False
        self._has_written = False
        self._status = 0
        self._trailers: list[tuple[str, str]] = []
        self._body = b""
        self._response: bytes | None = None

    async def answer(self, rpc: Rpc) -> bytes | None:
        """Call a method, and return its response or send its stream. Ends the call if it fails."""
        self._rpc, method, config = rpc, rpc.method, self._config
        headers = [(b"content-type", b"application/json"), (b"accept", b"text/event-stream")]
        if (left_s := self._context.time_remaining()) is not None:
            most_s = config.stream_timeout_s if method.streaming else config.max_timeout_s
            headers.append((b"coterie-timeout", b"%.9f" % min(max(left_s, 1e-6), most_s)))
        await self.request("POST", f"/{method.service}/{method.name}", *headers)
        if self._body:
            await self.fail()
        if self._response is None and not method.streaming:
            await self.fail(_UNSENDABLE)
        if self._trailers:
            self._context.set_trailing_metadata(self._trailers)
        return self._response

    async def request(self, method: str, path: str, *more: tuple[bytes, bytes]) -> int:
        """Send the gateway a request with the caller's credentials, and return the status of its answer."""
        config, given = self._config, self._context.invocation_metadata()
        headers = [(name.encode(), value.encode()) for name, value in given if name in _HEADERS]
        # The check of the host is against web pages, which cannot speak gRPC.
        headers += [(b"host", (config.trusted_hosts or ["localhost"])[0].encode()), *more]
        scope = {"type": "http", "method": method, "path": path, "query_string": b"", "headers": headers}
        peer = peer_of(self._context) if config.client_ca else None
        await self._gateway({**scope, PEER: peer}, self._receive, self._send)
        if not self._status:
            raise asyncio.CancelledError  # The client has left. grpcio would log anything else.
        return self._status

    async def fail(self, problem: Problem | None = None) -> NoReturn:
        """End the call with a problem; by default, with that of the gateway."""
        problem = problem or msgspec.json.decode(self._body, type=Problem)
        other = StatusCode.FAILED_PRECONDITION if problem.status < 500 else StatusCode.INTERNAL
        detail = f"{problem.detail} ({problem.hint})" if problem.hint else problem.detail
        trailers = (
            *self._trailers,
            ("coterie-code", quote(problem.code)),
            ("coterie-outcome", problem.outcome),
        )
        shortened = detail.encode()[:_MAX_DETAIL_BYTES].decode(errors="ignore")
        with suppress(grpc.aio.InternalError):
            await self._context.abort(_CODES.get(problem.status, other), shortened, trailers)
        raise asyncio.CancelledError  # The client has left.

    async def _receive(self) -> Message:
        if self._was_read or self._rpc is None:
            await asyncio.Event().wait()  # grpcio cancels the call when its client leaves.
        self._was_read = True
        request = await self._context.read()
        if request is grpc.aio.EOF or self._rpc is None:
            raise InvalidArgument("the call has no request")
        return {"type": "http.request", "body": self._rpc.arguments(request)}

    async def _send(self, message: Message) -> None:
        if message["type"] == "http.response.start":
            self._status = message["status"]
            self._trailers = [(a.decode(), b.decode()) for a, b in message["headers"] if a in _TRAILERS]
            return
        body: bytes = message["body"]
        if self._status != 200 or self._rpc is None:
            self._body = body
        elif not self._rpc.method.streaming:
            self._response = self._rpc.response(body)
        elif body.startswith(_ERROR):
            self._body = body.removeprefix(_ERROR)
        elif body.startswith(_ITEM):
            await self._write(self._rpc.response(body.removeprefix(_ITEM)))

    async def _write(self, response: bytes) -> None:
        try:
            async with asyncio.timeout(self._config.stall_timeout_s):
                if not self._has_written:  # Otherwise grpcio sends no status if the first write is given up.
                    self._has_written = True
                    await self._context.send_initial_metadata(())
                await self._context.write(response)  # It waits for a slow reader.
        except TimeoutError:
            raise DeadlineExceeded(
                f"the client read nothing for {self._config.stall_timeout_s:g} s"
            ) from None
        except grpc.aio.BaseError:
            self._status = 0
            raise Disconnected from None
