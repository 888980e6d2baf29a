"""aiohttp's protocol for one connection. All use of aiohttp's undocumented behavior is in this module.

`test_http_limits.py` and `test_http_framing.py` fail if that behavior changes.
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import NoReturn

from aiohttp import StreamReader, web
from aiohttp.abc import AbstractStreamWriter
from aiohttp.http import RawRequestMessage
from aiohttp.http_exceptions import LineTooLong
from aiohttp.streams import EMPTY_PAYLOAD

from coterie._core.ranges import DAY_S

from .problems import HttpError

_BUFFERED_BYTES = 32 * 1024
"""Up to twice this much of a body is buffered for the app before reading pauses."""
_PLAIN_END = b"\n0\r\n\r\n"
"""The last bytes of a chunked body without trailers. No head or trailer can end with these bytes."""


def invalid(reason: str) -> HttpError:
    return HttpError(400, f"this is not a valid request: {reason}")


def head_too_large(max_bytes: int) -> HttpError:
    return HttpError(431, f"the request headers have more than {max_bytes} bytes, or too many lines")


class _Sent(web.StreamResponse):
    """A placeholder for a response that was already written. The connection decides on keep-alive."""

    @property
    def keep_alive(self) -> bool:
        return True


SENT: web.StreamResponse = _Sent()


class RequestHandler(web.RequestHandler):
    """Parses requests and passes them to `answer` one at a time. Parse errors go to `refuse`."""

    def __init__(
        self,
        answer: Callable[[web.BaseRequest], Awaitable[web.StreamResponse]],
        refuse: Callable[[HttpError], None],
        max_head_bytes: int,
    ) -> None:
        super().__init__(
            web.Server(answer, request_factory=self._begin),
            loop=asyncio.get_running_loop(),
            access_log=None,  # type: ignore[arg-type]  # As documented.
            auto_decompress=False,
            keepalive_timeout=3 * DAY_S,  # The connection has its own time limits, which are all shorter.
            lingering_time=0,
            max_field_size=max_head_bytes,
            max_line_size=max_head_bytes,
            read_bufsize=_BUFFERED_BYTES,
            tcp_keepalive=False,
        )
        self._refuse = refuse
        self.body: StreamReader = EMPTY_PAYLOAD
        """The body of the most recently started request."""
        self.begun: int = 0
        """How many requests have been started on this connection."""
        self._chunked = False
        self._last_bytes = b""

    @property
    def has_queue(self) -> bool:
        """Whether a parsed request or a parse error is waiting in aiohttp's queue."""
        return bool(self._messages)

    @property
    def has_broken_body(self) -> bool:
        """Whether `body` cannot be read to its end. aiohttp's C parser only queues the error behind it."""
        return not self.body.is_eof() and (self.has_queue or self.body.exception() is not None)

    @property
    def may_have_trailers(self) -> bool:
        """Whether trailers may follow `body`. aiohttp's C parser would add the last to the next request."""
        return self._chunked and (self._last_bytes != _PLAIN_END or self.has_queue or not self.body.is_eof())

    def detach(self) -> None:
        """Start no further requests, and take the transport away from aiohttp.

        aiohttp would close the transport while the client is still sending. It would also close the transport
        twice, which breaks `abort` for TLS.
        """
        self.transport: asyncio.Transport | None = None
        self.force_close()
        if not self.body.is_eof():
            self.body.set_exception(ConnectionResetError())

    def data_received(self, data: bytes) -> None:
        self._last_bytes = (self._last_bytes + data[-len(_PLAIN_END) :])[-len(_PLAIN_END) :]
        try:
            super().data_received(data)
        except ValueError:  # aiohttp's Python parser raises this for a length with thousands of digits.
            self._refuse(invalid("it cannot be read"))

    async def finish_response(
        self, request: web.BaseRequest, resp: web.StreamResponse, start_time: float | None
    ) -> tuple[web.StreamResponse, bool]:
        """Send nothing more. Return the response, and whether the connection has closed."""
        return resp, not self.connected

    def handle_error(
        self,
        request: web.BaseRequest,
        status: int = 500,
        exc: BaseException | None = None,
        message: str | None = None,
    ) -> NoReturn:
        """Refuse a request. aiohttp would log a traceback, and echo request bytes in the log and response."""
        too_large = isinstance(exc, LineTooLong) or message == "Too many headers received"
        self._refuse(head_too_large(self.max_field_size) if too_large else invalid("it cannot be read"))
        raise ConnectionResetError

    def _begin(
        self,
        message: RawRequestMessage,
        body: StreamReader,
        protocol: web.RequestHandler,
        writer: AbstractStreamWriter,
        task: asyncio.Task[None],
    ) -> web.BaseRequest:
        self.body = body
        self.begun += 1
        self._chunked = message.chunked
        if message.url.absolute:  # Drop the host: if it cannot be decoded, nothing would catch the error.
            message = message._replace(url=message.url.relative())
        return web.BaseRequest(message, body, protocol, writer, task, task.get_loop())
