"""Adapts a request of aiohttp's server to the ASGI interface."""

import asyncio
import re
from collections.abc import Callable
from http.client import responses
from urllib.parse import unquote

from aiohttp import HttpVersion10, HttpVersion11, web
from aiohttp.helpers import rfc822_formatted_time
from multidict import CIMultiDict

from .exchange import OWN_SERVER, WITHOUT_BODY
from .handler import invalid
from .request import AsgiMessage, Scope

_EXTENSIONS: dict[str, object] = {"websocket.http.response": {}, OWN_SERVER: {}}
_VERSIONS = {HttpVersion10: "1.0", HttpVersion11: "1.1"}
_TARGET = re.compile(r"(?:https?://([^/?#]+))?(/[^?#]*|\*)(?:\?([^#]*))?", re.IGNORECASE)


class HttpCall:
    """One HTTP request, with the ASGI `scope`, `receive` and `send` for it.

    The constructor raises `HttpError` for a request that a proxy might have parsed differently. `writable` is
    set while the client keeps up with reading. `must_close` returns whether the connection must close after
    this response.
    """

    def __init__(
        self, request: web.BaseRequest, writable: asyncio.Event, must_close: Callable[[], bool]
    ) -> None:
        self.scope: Scope = _scope(request)
        self.status: int = 0
        """The response status, or 0 until the response has started."""
        self.finished: asyncio.Event = asyncio.Event()
        """Set when the whole response has been written, or the connection has closed."""
        # After an upgrade request, aiohttp drops the bytes that arrived with it, and could resume parsing in
        # the middle of the next request. In HTTP/1.0, closing the connection is the only way to end a stream.
        self.is_last: bool = (
            not request.keep_alive or "upgrade" in request.headers or request.version == HttpVersion10
        )
        self._request = request
        self._writable = writable
        self._must_close = must_close
        self._start: AsgiMessage = {}
        self._more_body = True
        self._expects_continue = request.headers.get("expect", "").lower() == "100-continue"

    async def receive(self) -> AsgiMessage:
        if not self._more_body or self.finished.is_set():
            await self.finished.wait()
            return {"type": "http.disconnect"}
        content = self._request.content
        try:
            if self._expects_continue and not self.status and self._request.version == HttpVersion11:
                self._expects_continue = False
                await self._request.writer.write(b"HTTP/1.1 100 Continue\r\n\r\n")
            body = await content.readany()
        except Exception:  # noqa: BLE001 - whatever has broken the body, the connection ends
            return {"type": "http.disconnect"}
        self._more_body = not content.at_eof()
        return {"type": "http.request", "body": body, "more_body": self._more_body}

    async def send(self, message: AsgiMessage) -> None:
        if message["type"] == "http.response.start":
            self._start = message  # ASGI specifies that the head is sent with the first part of the body.
            return
        await self._writable.wait()
        if self.finished.is_set():
            return
        # Write directly: a `web.Response` would make a small request a seventh slower, and would reveal the
        # server's software versions.
        writer = self._request.writer
        body = b"" if self._request.method == "HEAD" else message.get("body", b"")
        try:
            if not self.status:
                self.status = status = self._start["status"]
                await writer.write_headers(f"HTTP/1.1 {status} {responses.get(status, '')}", self._headers())
            if message.get("more_body"):
                await writer.write(body)
            else:
                await writer.write_eof(body)
                self.finished.set()
        except ConnectionError:
            return  # The app learns of the disconnect from `receive`.

    def _headers(self) -> CIMultiDict[str]:
        request = self._request
        headers = CIMultiDict([(name.decode(), value.decode()) for name, value in self._start["headers"]])
        headers.setdefault("date", rfc822_formatted_time())
        has_length = "content-length" in headers or self.status in WITHOUT_BODY or request.method == "HEAD"
        if not has_length and request.version == HttpVersion11:
            headers["transfer-encoding"] = "chunked"
            request.writer.enable_chunking()
        # A client that is still waiting for `100 Continue` may send either its body or the next request, so
        # the connection cannot be reused.
        if self.is_last or self._expects_continue or self._must_close():
            headers["connection"] = "close"
        self.is_last = headers.get("connection") == "close"
        return headers


def _scope(request: web.BaseRequest) -> Scope:
    headers = request.headers
    version = _VERSIONS.get(request.version)
    if version is None:
        raise invalid("its HTTP version is not 1.0 or 1.1")
    coding = headers.get("transfer-encoding")
    if coding is not None and (coding.lower() != "chunked" or version == "1.0"):
        raise invalid("the length of the body is ambiguous")
    if len(headers.get("content-length", "")) > 15:
        raise invalid("the length of the body is too large")
    target = _TARGET.fullmatch(request.raw_path)
    if target is None or not target[0].isascii() or request.method == "CONNECT":
        raise invalid("its target is not a path")
    host, path, query = target.groups("")
    if host and host != headers.get("host"):
        raise invalid("the Host header does not match the host of the request target")
    return {
        "type": "http",
        "asgi": {"version": "3.0", "spec_version": "2.3"},
        "http_version": version,
        "method": request.method,
        "path": unquote(path),
        "raw_path": path.encode(),
        "query_string": query.encode(),
        "headers": [(name.lower(), value) for name, value in request.raw_headers],
        "extensions": _EXTENSIONS,
    }
