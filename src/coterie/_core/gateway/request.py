"""Reads a request: its headers, its body up to a limit, and the arguments of the call."""

from __future__ import annotations

import json
import re
from collections.abc import Awaitable, Callable, MutableMapping
from typing import Any

import msgspec

from coterie.services.resilience.keys import MAX_KEY
from coterie.services.spec import MethodSpec
from ..errors import InvalidArgument, TooLarge
from ..ports.codec import type_name
from .config import GatewayConfig
from .problems import ArgumentFault, BadArguments, HttpError, argument_fault

__all__ = [
    "ASGIApp",
    "Disconnected",
    "Headers",
    "Message",
    "Receive",
    "Scope",
    "Send",
    "arguments",
    "check_head",
    "cookie",
    "idempotency_key",
    "read_body",
    "timeout",
]

Scope = MutableMapping[str, Any]
Message = MutableMapping[str, Any]
Receive = Callable[[], Awaitable[Message]]
Send = Callable[[Message], Awaitable[None]]
ASGIApp = Callable[[Scope, Receive, Send], Awaitable[None]]
Headers = dict[bytes, bytes]

_DISCARD_BODIES = 8
_SECONDS = re.compile(r"[0-9]{1,9}(\.[0-9]{1,9})?")


class Disconnected(Exception):
    """The client left before it had its answer."""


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
            "the server before this app has lost the body of the request",
            hint="leave out the header Upgrade",
            headers=[(b"connection", b"close")],
        )
    return body


async def _read_body(receive: Receive, headers: Headers, max_bytes: int) -> bytes:
    announced = headers.get(b"content-length", b"")
    if announced.isdigit() and int(announced[:20]) > max_bytes and b"expect" in headers:
        raise _too_large(max_bytes)  # The client waits for permission to send the body.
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
            # Many clients read the answer only after they have sent the body. So read on for a while, since
            # closing a connection with unread bytes would reset it.
            parts.clear()
            if size > max_bytes * _DISCARD_BODIES:
                break
    if size > max_bytes:
        raise _too_large(max_bytes)
    return b"".join(parts)


def _too_large(max_bytes: int) -> TooLarge:
    return TooLarge(f"the body has more than {max_bytes} bytes, which is the limit")


def arguments(method: MethodSpec, headers: Headers, body: bytes) -> Any:
    """Return the typed arguments in `body`; raise `BadArguments` or an `HttpError` (415) if there are none.

    An empty body stands for no arguments.
    """
    if body:
        check_content_type(headers.get(b"content-type", b""))
    try:
        if body:  # First, since the codec would not screen a value that a repeated key hides.
            _SCANNER.raw_decode(body.decode().lstrip())
        return method.arguments_json.decode_json(body or b"{}")
    except InvalidArgument as error:
        raise _bad_arguments(method, error) from error
    except RecursionError:
        raise _bad_body("the JSON is nested too deeply") from None
    except _RefusedJson as error:
        raise _bad_body(str(error)) from None
    except ValueError as error:
        raise _bad_body(f"the body is not valid JSON: {error}") from None


def check_content_type(value: bytes) -> None:
    """Raise a 415 unless `value` is JSON in UTF-8.

    Otherwise a form on any web page could make a browser call a node on the same machine.
    """
    if value == b"application/json":
        return
    media_type, _, parameters = value.decode("latin-1").lower().partition(";")
    media_type = media_type.strip()
    charset = re.search(r"charset\s*=\s*\"?([^\s;\"]+)", parameters)
    json_type = media_type == "application/json" or re.fullmatch(r"application/[\w.-]+\+json", media_type)
    if not json_type or (charset and charset[1] not in {"utf-8", "utf8"}):
        raise HttpError(
            415,
            f"the body must be application/json in UTF-8, not {value.decode('latin-1')!r}"
            if value
            else "the body has no content type",
            hint="send the header `Content-Type: application/json`",
            headers=[(b"accept", b"application/json")],
        )


class _RefusedJson(Exception):
    """Valid JSON that the gateway does not accept."""


def _pairs(pairs: list[tuple[str, Any]]) -> None:
    if len({name for name, _ in pairs}) != len(pairs):
        seen = set()
        for name, _ in pairs:
            if name in seen:
                raise _RefusedJson(f"the key {name[:100]!r} appears twice in one object")
            seen.add(name)


def _integer(text: str) -> None:
    if len(text) > 18 and not -(1 << 63) <= int(text[:21]) < 1 << 64:
        raise _RefusedJson(f"the number {text[:24]}… does not fit into 64 bits")


# msgspec accepts duplicate keys, and whole numbers that cannot cross the wire. A separate scan finds both.
# It runs in C and builds no objects.
_SCANNER = json.JSONDecoder(object_pairs_hook=_pairs, parse_int=_integer, parse_float=len)


def _bad_body(message: str) -> BadArguments:
    return BadArguments(message, faults=(ArgumentFault(parameter="", pointer="#", message=message),))


def _bad_arguments(method: MethodSpec, error: InvalidArgument) -> BadArguments:
    cause = error.__cause__
    form = "the query or the JSON body holds" if method.max_age_s else "the body is a JSON object"
    hint = f"{form}: {signature(method)}"
    if isinstance(cause, msgspec.ValidationError):
        fault = argument_fault(method, cause)
        where = f" (at {fault.pointer})" if fault.pointer.count("/") > 1 else ""
        about = f"{fault.parameter}: " if fault.parameter and fault.parameter not in fault.message else ""
        expected = (
            f", which is a {fault.expected}" if "is missing" in fault.message and fault.expected else ""
        )
        return BadArguments(
            f"{method.target}: {about}{fault.message}{expected}{where}", hint=hint, faults=(fault,)
        )
    return _bad_body(f"the body is not valid JSON: {cause or error}")


def signature(method: MethodSpec) -> str:
    """Return the parameters of a method as a JSON object with types for values."""
    shown = ", ".join(
        f'"{p.name}": {type_name(p.type)}' + ("" if p.required else f" = {p.default!r}")
        for p in method.parameters
    )
    return "{" + shown + "}"


def timeout(headers: Headers, method: MethodSpec, config: GatewayConfig) -> float:
    """Return the seconds that a call may take, from `Coterie-Timeout` or the default."""
    value = headers.get(b"coterie-timeout")
    limit = config.stream_timeout_s if method.streaming else config.max_timeout_s
    if value is None:
        return limit if method.streaming else config.timeout_s
    text = value.decode("latin-1").strip()
    if not _SECONDS.fullmatch(text) or not 0 < float(text) <= limit:
        raise HttpError(
            400,
            f"Coterie-Timeout must be a number of seconds above 0 and at most {limit:g}, not {text[:40]!r}",
            hint="for instance `Coterie-Timeout: 2.5`",
        )
    return float(text)


def cookie(headers: Headers, name: str) -> str:
    """Return the value of a cookie, or an empty string."""
    for pair in headers.get(b"cookie", b"").decode("latin-1").split(";"):
        found, _, value = pair.strip(" ").partition("=")
        if found == name:
            return value
    return ""


def idempotency_key(headers: Headers) -> str | None:
    """Return the idempotency key of a request, if it has one.

    A malformed key is a 400: the client relies on the key, so the call must not run without it.
    """
    if (key := headers.get(b"idempotency-key")) is None:
        return None
    text = key.decode("latin-1").strip()
    # By the draft of the header the key is in quotes. Most clients leave them out.
    if len(text) > 1 and text[0] == text[-1] == '"':
        text = text[1:-1]
    if not text or len(text) > MAX_KEY or not (text.isascii() and text.isprintable()):
        raise HttpError(
            400,
            f"Idempotency-Key must have 1 to {MAX_KEY} printable ASCII characters",
            hint="a UUID is a good choice",
        )
    return text


_ONCE = (
    b"host",
    b"origin",
    b"authorization",
    b"content-type",
    b"content-length",
    b"transfer-encoding",
    b"idempotency-key",
    b"coterie-timeout",
    b"sec-fetch-site",
)


def check_head(scope: Scope, headers: Headers, max_bytes: int) -> None:
    """Raise a 431 when the target and the headers together are larger than `max_bytes`.

    Raise a 400 when a header that has a meaning here appears twice: a proxy may have checked the other one.
    """
    if len(headers) != len(scope["headers"]):
        names = [name for name, _ in scope["headers"]]
        for name in _ONCE:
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
