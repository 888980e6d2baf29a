"""Reads a request: its headers, and its body up to a limit."""

from collections.abc import Awaitable, Callable, MutableMapping
from typing import Any

from coterie._core.errors import TooLarge

from .problems import HttpError

Scope = MutableMapping[str, Any]
AsgiMessage = MutableMapping[str, Any]
Receive = Callable[[], Awaitable[AsgiMessage]]
Send = Callable[[AsgiMessage], Awaitable[None]]
ASGIApp = Callable[[Scope, Receive, Send], Awaitable[None]]
Headers = dict[bytes, bytes]

_DISCARD_BODIES = 8


class Disconnected(Exception):
    """The client disconnected before it received the response."""


async def read_body(receive: Receive, headers: Headers, max_bytes: int) -> bytes:
    """Return the whole body; raise `TooLarge` as soon as it is known to be larger than `max_bytes`.

    The bytes are counted as they arrive, since a chunked body has no announced length.
    """
    body = await _read_body(receive, headers, max_bytes)
    # Some servers drop the body of a request with an Upgrade header, and read it as the next request.
    announced = headers.get(b"content-length", b"")
    lost = b"upgrade" in headers and not body and (b"transfer-encoding" in headers or announced.strip(b"0"))
    if lost:
        raise HttpError(
            400,
            "the server in front of this app dropped the body of the request",
            hint="leave out the Upgrade header",
            headers=[(b"connection", b"close")],
        )
    return body


async def _read_body(receive: Receive, headers: Headers, max_bytes: int) -> bytes:
    announced = headers.get(b"content-length", b"")
    if announced.isdigit() and int(announced[:20]) > max_bytes and b"expect" in headers:
        raise _too_large(max_bytes)  # The client is waiting for `100 Continue`, and has sent no body yet.
    message = await receive()
    if message["type"] != "http.request":
        raise Disconnected
    body: bytes = message.get("body", b"")
    if not message.get("more_body", False) and len(body) <= max_bytes:
        return body
    parts = [body]
    size = len(body)
    while message.get("more_body", False):
        message = await receive()
        if message["type"] != "http.request":
            raise Disconnected
        body = message.get("body", b"")
        size += len(body)
        if size <= max_bytes:
            parts.append(body)
        else:
            # Many clients read the response only after they have sent the whole body. So keep reading for a
            # while, since closing a connection with unread bytes would reset it.
            parts.clear()
            if size > max_bytes * _DISCARD_BODIES:
                break
    if size > max_bytes:
        raise _too_large(max_bytes)
    return b"".join(parts)


def _too_large(max_bytes: int) -> TooLarge:
    return TooLarge(f"the body has more than {max_bytes} bytes, which is the limit")


def cookie(headers: Headers, name: str) -> str:
    """Return the value of a cookie, or an empty string."""
    for pair in headers.get(b"cookie", b"").decode("latin-1").split(";"):
        found, _, value = pair.strip(" ").partition("=")
        if found == name:
            return value
    return ""


_SINGLETON_HEADERS = (
    b"host",
    b"origin",
    b"authorization",
    b"content-type",
    b"content-length",
    b"transfer-encoding",
    b"idempotency-key",
    b"coterie-timeout",
    b"coterie-key-age",
    b"sec-fetch-site",
)


def check_head(scope: Scope, headers: Headers, max_bytes: int) -> None:
    """Raise a 431 if the target and the headers together are larger than `max_bytes`.

    Raise a 400 if a header that the gateway interprets appears twice, because a proxy may have checked the
    other copy.
    """
    if len(headers) != len(scope["headers"]):
        names = [name for name, _ in scope["headers"]]
        for name in _SINGLETON_HEADERS:
            if names.count(name) > 1:
                raise HttpError(400, f"the header {name.decode()} appears twice")
    size = len(scope.get("raw_path") or b"") + len(scope["query_string"])
    size += sum(len(name) + len(value) for name, value in scope["headers"])
    if size > max_bytes:
        raise HttpError(
            431,
            f"the target and the headers have {size} bytes; the limit is {max_bytes}",
            hint="send large data in the body",
        )
