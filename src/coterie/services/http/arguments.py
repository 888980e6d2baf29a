"""Reads the arguments, the timeout and the idempotency key of a call from its HTTP request."""

import json
import re
from typing import Any
from urllib.parse import unquote

import msgspec

from coterie._core.codec.hooks import type_name
from coterie._ops.http.config import GatewayConfig
from coterie._ops.http.problems import ArgumentFault, BadArguments, HttpError
from coterie._ops.http.request import Headers
from coterie.errors import InvalidArgument

from ..resilience import Policy
from ..resilience.keys import MAX_KEY
from ..spec import MethodSpec

_SECONDS = re.compile(r"[0-9]{1,9}(\.[0-9]{1,9})?")


def arguments(method: MethodSpec, headers: Headers, body: bytes) -> Any:
    """Decode a request's JSON body into typed arguments. Raises `BadArguments` or `HttpError` (415).

    An empty body stands for no arguments.
    """
    if body:
        check_content_type(headers.get(b"content-type", b""))
    try:
        if body:  # First, since the codec would not screen a value that a repeated key hides.
            _SCANNER.raw_decode(body.decode().lstrip())
        return method.arguments_json.decode_json(body or b"{}", ignored=_fields_with_defaults(headers))
    except InvalidArgument as error:
        raise _bad_arguments(method, error) from error
    except RecursionError:
        raise _bad_body("the JSON is nested too deeply") from None
    except _RefusedJson as error:
        raise _bad_body(str(error)) from None
    except ValueError as error:
        _check_content_encoding(headers)  # Only now, as a middleware may decompress and leave the header.
        raise _bad_body(f"the body is not valid JSON: {error}") from None


def _check_content_encoding(headers: Headers) -> None:
    encoding = headers.get(b"content-encoding", b"").decode("latin-1")
    if encoding.lower() not in {"", "identity"}:
        raise HttpError(
            415,
            f"the body must not be compressed, got the Content-Encoding {encoding!r:.40}",
            hint="send plain JSON",
            headers=[(b"accept-encoding", b"identity")],
        )


def _fields_with_defaults(headers: Headers) -> list[str]:
    """Return the fields that have the caller's default values, and so may be ignored if they are unknown."""
    names = headers.get(b"coterie-defaults")
    return [] if names is None else unquote(names.decode("latin-1")).split(",")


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
            f"the body must be application/json in UTF-8, got {value.decode('latin-1')!r}"
            if value
            else "the body has no content type",
            hint="send the header `Content-Type: application/json`",
            headers=[(b"accept", b"application/json")],
        )


class _RefusedJson(Exception):
    """Valid JSON that the gateway does not accept."""


def _pairs(pairs: list[tuple[str, object]]) -> None:
    if len({name for name, _ in pairs}) != len(pairs):
        seen = set()
        for name, _ in pairs:
            if name in seen:
                raise _RefusedJson(f"the key {name[:100]!r} appears twice in one object")
            seen.add(name)


def _integer(text: str) -> None:
    if len(text) > 18 and not -(1 << 63) <= int(text[:21]) < 1 << 64:
        raise _RefusedJson(f"the number {text[:24]}… does not fit into 64 bits")


# msgspec accepts duplicate keys, and integers that cannot cross the wire. A separate scan finds both.
# It runs in C and builds no objects.
_SCANNER = json.JSONDecoder(object_pairs_hook=_pairs, parse_int=_integer, parse_float=len)


def _bad_body(message: str) -> BadArguments:
    return BadArguments(message, faults=(ArgumentFault(parameter="", pointer="#", message=message),))


def _bad_arguments(method: MethodSpec, error: InvalidArgument) -> BadArguments:
    cause = error.__cause__
    form = "the query or the JSON body must contain" if method.max_age_s else "the body must be a JSON object"
    hint = f"{form}: {signature(method)}"
    if isinstance(cause, msgspec.ValidationError):
        fault = argument_fault(method, cause)
        where = f" (at {fault.pointer})" if fault.pointer.count("/") > 1 else ""
        about = ""
        if fault.parameter and fault.parameter not in fault.message:
            about = f"{fault.parameter}: "
        if "is missing" in fault.message and fault.expected:
            expected = f", which is a {fault.expected}"
        else:
            expected = ""
        return BadArguments(
            f"{method.target}: {about}{fault.message}{expected}{where}", hint=hint, faults=(fault,)
        )
    return _bad_body(f"the body is not valid JSON: {cause or error}")


def signature(method: MethodSpec) -> str:
    """Format a method's parameters for an error hint, as in `{"sku": str, "count": int = 1}`."""
    shown = ", ".join(
        f'"{p.name}": {type_name(p.type)}' + ("" if p.required else f" = {p.default!r}")
        for p in method.parameters
    )
    return "{" + shown + "}"


def timeout(headers: Headers, method: MethodSpec, config: GatewayConfig, policy: Policy | None) -> float:
    """Return the seconds that a call may take: those of `Coterie-Timeout`, of `policy`, or of the gateway.

    A timeout above the gateway's limit is shortened, because another app cannot know that limit.
    """
    limit_s = config.stream_timeout_s if method.streaming else config.max_timeout_s
    timeout_s = _seconds(headers, "Coterie-Timeout")
    if timeout_s == 0:
        raise HttpError(400, "Coterie-Timeout must be above 0", hint="for instance `Coterie-Timeout: 2.5`")
    if timeout_s is not None:
        return min(timeout_s, limit_s)
    if method.streaming:
        return limit_s
    if policy is not None:
        return min(float(policy.timeout_s or limit_s), limit_s)
    return config.timeout_s


def key_age_s(headers: Headers) -> float:
    """Return how long ago the caller may first have sent the request's idempotency key, or 0."""
    return _seconds(headers, "Coterie-Key-Age") or 0.0


def _seconds(headers: Headers, name: str) -> float | None:
    value = headers.get(name.lower().encode())
    if value is None:
        return None
    text = value.decode("latin-1").strip()
    if not _SECONDS.fullmatch(text):
        raise HttpError(
            400, f"{name} must be a number of seconds, got {text[:40]!r}", hint=f"for instance `{name}: 2.5`"
        )
    return float(text)


def idempotency_key(headers: Headers) -> str | None:
    """Return the idempotency key of a request, if it has one.

    A malformed key is a 400: the client relies on the key, so the call must not run without it.
    """
    key = headers.get(b"idempotency-key")
    if key is None:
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


_PATH = re.compile(r" - at `(?P<path>[^`]*)`$")
_MISSING = re.compile(r"Object missing required field `(?P<name>[^`]*)`")
_UNKNOWN = re.compile(r"Object contains unknown field `(?P<name>[^`]*)`")
_EXPECTED = re.compile(r"Expected `(?P<type>[^`]*)`")
_STEP = re.compile(r"\.([^.\[]+)|\[([^\]]*)\]")


def argument_fault(method: MethodSpec, error: msgspec.ValidationError) -> ArgumentFault:
    """Parse a msgspec validation error, to report which argument of `method` is invalid and why."""
    text = str(error)
    at = _PATH.search(text)
    steps = [name or index for name, index in _STEP.findall(at["path"])] if at else []
    message = text[: at.start()] if at else text
    missing = _MISSING.match(message)
    unknown = _UNKNOWN.match(message)
    named = missing or unknown
    if named is not None:
        steps.append(named["name"])
    parameter = steps[0] if steps else ""
    expected = _EXPECTED.match(message)
    kind = expected["type"] if expected else ""
    if missing and len(steps) == 1:
        kind = next((type_name(p.type) for p in method.parameters if p.name == parameter), "")
        message = f"the parameter `{parameter}` is missing"
    elif unknown and len(steps) == 1:
        message = f"there is no parameter `{parameter}`"
    elif unknown:
        message = f"there is no field `{unknown['name']}`"
    elif not steps:
        kind = kind or "object"
    # msgspec writes [...] for an unknown key or index; a JSON pointer has - for that.
    pointer = "#" + "".join("/" + _escaped("-" if step == "..." else step) for step in steps)
    return ArgumentFault(parameter=parameter, pointer=pointer, message=message, expected=kind)


def _escaped(step: str) -> str:
    return step.replace("~", "~0").replace("/", "~1")
