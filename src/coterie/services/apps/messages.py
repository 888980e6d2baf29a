"""Converts a call to an HTTP request for a gateway, and the gateway's response back. No I/O.

`services/http/arguments.py` reads these requests, and docs/reference/wire-format.md describes them.
"""

import hashlib
import re
from functools import lru_cache
from urllib.parse import quote

import msgspec

from coterie._core.codec.digests import fields_with_defaults
from coterie._core.codec.hooks import UNENCODABLE, UNREADABLE
from coterie._core.effects.error_registry import ErrorRegistry
from coterie._core.ports.context import Metadata, request_id_in, trace_in
from coterie._core.ports.wire import Failure
from coterie._core.ranges import DAY_S
from coterie.errors import (
    CoterieError,
    Diverged,
    InvalidArgument,
    NotRunning,
    Outcome,
    RemoteError,
    Unavailable,
)

from ..outcomes import KeyExpired
from ..spec import MethodSpec, names_in
from .transport import Request

_CODES = {"internal": RemoteError.code, KeyExpired.code: Diverged.code, NotRunning.code: Unavailable.code}
"""The problem codes that mean something else to the caller than to the provider."""
_MAX_TEXT = 2000
"""How many characters of a problem's detail, and of its hint, the caller keeps."""
_MAX_CODE = 200
_CONTROL_CHARACTERS = re.compile(r"[\x00-\x1f\x7f-\x9f\u2028\u2029]+")


class ReceivedProblem(msgspec.Struct, frozen=True):
    """The problem details (RFC 9457) with which a gateway reports an error."""

    type: str
    code: str
    detail: str
    outcome: Outcome
    hint: str | None = None
    errors: tuple[object, ...] = ()
    """The arguments that do not match the method's signature."""
    fields: msgspec.Raw = msgspec.Raw(b"null")


_decoder_of = lru_cache(maxsize=4096)(MethodSpec.decoder)


def request_of(
    method: MethodSpec, target: str, body: bytes, metadata: Metadata | None, timeout_s: float
) -> Request:
    """Convert a call from `MethodSpec.encode_call`. Raises `InvalidArgument` if JSON cannot hold it."""
    try:
        values = _decoder_of(method, target)(body)
        encoded = _as_json(method, values, names_in(target))
    except UNREADABLE as error:
        raise method.bad_argument(target, str(error)) from error
    except UNENCODABLE as error:
        raise InvalidArgument(f"{method.target}: the arguments cannot be sent as JSON: {error}") from error
    headers = {"content-type": "application/json", "coterie-timeout": f"{max(timeout_s, 0.001):.3f}"}
    if "#" in target:  # Only arguments that contain objects have fields.
        defaults = fields_with_defaults(values)
        if defaults:
            headers["coterie-defaults"] = quote(",".join(defaults), safe=",")
    if metadata is not None:
        headers |= _headers_of(metadata)
    is_retry = metadata is not None and bool(metadata.retry or metadata.key_age_s)
    return Request(f"/{method.service}/{method.name}", headers, encoded, timeout_s, is_retry)


def _as_json(method: MethodSpec, values: tuple[object, ...], given: tuple[str, ...]) -> bytes:
    """Encode the arguments named in `given`. For the others, the provider uses its own defaults."""
    codec = method.arguments_json
    encoded = codec.encode_json_exactly(codec.type(*values))
    if len(given) == len(values):
        return encoded
    by_name = msgspec.json.decode(encoded, type=dict[str, msgspec.Raw])
    return msgspec.json.encode({name: by_name[name] for name in given})


def _headers_of(metadata: Metadata) -> dict[str, str]:
    """Return the headers for a call's metadata. The principal is left out: a provider cannot verify it."""
    headers = trace_in(metadata.context) or {}
    request_id = request_id_in(metadata.context)
    if request_id:
        headers["x-request-id"] = request_id
    if metadata.caller is not None:
        headers["coterie-read-only"] = "true"
    key = metadata.idempotency_key
    if key:
        if not key.isascii():  # The header takes only ASCII.
            key = hashlib.sha256(key.encode()).hexdigest()
        headers["idempotency-key"] = f'"{key}"'
    if metadata.key_age_s:
        headers["coterie-key-age"] = f"{metadata.key_age_s:.3f}"
    return headers


def result_of(method: MethodSpec, body: bytes) -> bytes:
    """Convert a result from JSON, ignoring new fields. Raises `InvalidArgument` if it has another type."""
    return method.result.encode(method.result.decode_json(body, strict=False))


def read_problem(body: bytes | str) -> ReceivedProblem | None:
    """Return a gateway's problem details, or None if the body is anything else, such as a proxy's page.

    Each text is cut to one line of limited length, because the caller logs and stores it.
    """
    try:
        problem = msgspec.json.decode(body, type=ReceivedProblem)
    except UNREADABLE:
        return None
    if not problem.type.startswith("urn:coterie:error:"):
        return None
    return msgspec.structs.replace(
        problem,
        code=_one_line(problem.code, _MAX_CODE),
        detail=_one_line(problem.detail, _MAX_TEXT),
        hint=problem.hint and _one_line(problem.hint, _MAX_TEXT),
    )


def _one_line(text: str, limit: int) -> str:
    line = _CONTROL_CHARACTERS.sub(" ", text[:limit])
    return line if len(text) <= limit else f"{line} [{len(text) - limit} characters omitted]"


def failure_of(problem: ReceivedProblem, errors: ErrorRegistry, retry_after: str = "") -> Failure:
    """Convert problem details to the `Failure` that a `Channel` raises."""
    with_fields = errors.from_json(problem.code, bytes(problem.fields))
    if with_fields is not None:
        return errors.to_failure(with_fields)
    code = _CODES.get(problem.code, problem.code)
    failure = Failure(code, problem.detail, hint=problem.hint or "", outcome=problem.outcome)
    if errors.declares(code):
        failure.detail = msgspec.msgpack.encode(((problem.detail,), {}))  # The arguments and attributes.
        return failure
    error = errors.from_failure(failure)
    if isinstance(error, CoterieError) and retry_after.isascii() and retry_after.isdecimal():
        error.retry_after_s = min(float(retry_after), DAY_S)
    return errors.to_failure(error)
