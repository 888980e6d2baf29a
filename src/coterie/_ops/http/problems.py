"""Maps errors to HTTP statuses and problem details (RFC 9457).

A client learns what was wrong, whether the call may still have had an effect (`outcome`), and what to do
(`hint`). An error that the application has not declared is logged with its traceback. The client gets only
the identifier of that log entry.
"""

import math
import re
from http import HTTPStatus
from typing import Any, ClassVar

import msgspec

from coterie._core.effects.error_registry import ErrorRegistry
from coterie._core.effects.outcomes import AUTO_RETRIED_STATUSES, withheld
from coterie._core.errors import (
    Cancelled,
    Conflict,
    CoterieError,
    DeadlineExceeded,
    HeuristicOutcome,
    InvalidArgument,
    KeyReused,
    LeaseLost,
    NodeLost,
    NotFound,
    NotRunning,
    Outcome,
    Overloaded,
    Parked,
    PermissionDenied,
    RateLimited,
    TooLarge,
    Unavailable,
)

ResponseHeaders = list[tuple[bytes, bytes]]

NO_ROUTE = "no route matches"
"""How a 404 for an unknown path begins. By this, other apps tell a wrong URL from a method's `NotFound`."""

PROBLEM_HEADERS: ResponseHeaders = [
    (b"content-type", b"application/problem+json"),
    (b"cache-control", b"no-store"),
]

STATUSES: dict[type[CoterieError], int] = {
    InvalidArgument: 400,
    PermissionDenied: 403,
    NotFound: 404,
    Cancelled: 409,
    Conflict: 409,
    KeyReused: 422,  # As in the draft standard for the Idempotency-Key header.
    LeaseLost: 409,
    TooLarge: 413,
    NotRunning: 503,
    RateLimited: 429,
    Overloaded: 503,
    Parked: 503,
    HeuristicOutcome: 500,
    NodeLost: 500,
    Unavailable: 503,
    DeadlineExceeded: 504,
}
"""The HTTP status of each error class. Subclasses use their nearest base class; other errors get 500."""

_RETRY_AFTER_S = 1
"""The default `Retry-After` for errors that specify none. It is long enough for a failover."""


class ArgumentFault(msgspec.Struct, frozen=True, omit_defaults=True):
    """A validation error in one argument of a call."""

    parameter: str
    """The parameter, or the unknown name; empty when the body as a whole is wrong."""
    pointer: str
    """The location in the body, as a JSON pointer in a URI fragment (RFC 6901)."""
    message: str
    expected: str = ""
    """The type that was expected there."""


class Problem(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The body of every error response."""

    type: str
    title: str
    status: int
    detail: str
    code: str
    """The stable name of the error: a code of `coterie.errors`, or the name of a declared error."""
    outcome: str
    """`not_applied`: the call certainly had no effect. `unknown`: it may have had one."""
    hint: str | None = None
    instance: str | None = None
    """The identifier under which the node logged an internal error."""
    errors: tuple[ArgumentFault, ...] = ()
    fields: dict[str, Any] | None = None
    """The fields of a declared error that is a dataclass."""


class HttpError(CoterieError):
    """The HTTP request was rejected before it became a call."""

    code: ClassVar[str] = "http"
    default_outcome = Outcome.NOT_APPLIED

    def __init__(
        self, status: int, message: str, *, hint: str | None = None, headers: ResponseHeaders | None = None
    ) -> None:
        super().__init__(message, hint=hint)
        self.status = status
        self.headers: ResponseHeaders = headers or []


class BadArguments(InvalidArgument):
    """The arguments of a call do not match the method's parameters."""

    def __init__(
        self, message: str, *, hint: str | None = None, faults: tuple[ArgumentFault, ...] = ()
    ) -> None:
        super().__init__(message, hint=hint)
        self.faults = faults


def problem_of(
    error: BaseException, declared: ErrorRegistry, *, for_operator: bool = False
) -> tuple[Problem, ResponseHeaders] | None:
    """Return the problem details and response headers for `error`.

    Returns None for an internal error, for which the client may only get an `internal_problem`. Only an
    operator sees details about the engine, and why work is parked.
    """
    if isinstance(error, HttpError):
        return http_problem(error), error.headers
    found = declared.find(error)
    if found is not None:
        name, status = found
        problem = _declared_problem(error, name, status)
        if (fields := declared.fields_as_json(error)) is not None:
            problem = msgspec.structs.replace(
                problem, fields=msgspec.json.decode(fields, type=dict[str, msgspec.Raw])
            )
        return _for_proxies(problem, error)
    if not isinstance(error, CoterieError):
        return None
    nearest = next((cls for cls in type(error).__mro__ if cls in STATUSES), None)
    if nearest is None:
        return None
    problem, headers = coterie_problem(error, STATUSES[nearest])
    message = None if for_operator else withheld(error)
    if message:
        problem = msgspec.structs.replace(problem, detail=message, hint=None)
    return problem, headers


def coterie_problem(error: CoterieError, status: int) -> tuple[Problem, ResponseHeaders]:
    """Return the problem details and response headers for a `CoterieError`."""
    return _for_proxies(_problem(error, status, error.code), error)


def http_problem(error: HttpError) -> Problem:
    """Return the problem details for an `HttpError`."""
    phrase = HTTPStatus(error.status).phrase
    return _problem(error, error.status, phrase.lower().replace(" ", "_").replace("-", "_"))


def _for_proxies(problem: Problem, error: BaseException) -> tuple[Problem, ResponseHeaders]:
    """Adjust a response so that it invites a proxy to retry only if the call had no effect."""
    if problem.status not in AUTO_RETRIED_STATUSES:
        return problem, []
    if not isinstance(error, CoterieError) or error.outcome is Outcome.UNKNOWN:
        return msgspec.structs.replace(problem, status=502), []
    # `Retry-After` takes integer seconds. Round up, because a client that retries too early is refused again.
    seconds = _RETRY_AFTER_S if error.retry_after_s is None else max(1, math.ceil(error.retry_after_s))
    return problem, [(b"retry-after", b"%d" % min(seconds, 86400))]


def internal_problem(identifier: str) -> Problem:
    """Return the problem details for an internal error that was logged under `identifier`."""
    return Problem(
        type="urn:coterie:error:internal",
        title="Internal error",
        status=500,
        detail="The request failed with an error that the app does not declare.",
        code="internal",
        outcome=Outcome.UNKNOWN.value,
        hint=f"look for {identifier} in the log of the node, or with `coterie logs errors`",
        instance=f"urn:coterie:log:{identifier}",
    )


def _problem(error: CoterieError, status: int, code: str) -> Problem:
    return Problem(
        type=f"urn:coterie:error:{code}",
        title=code.replace("_", " ").capitalize(),
        status=status,
        detail=error.message or (type(error).__doc__ or "").partition("\n")[0],
        code=code,
        outcome=error.outcome.value,
        hint=error.hint,
        errors=error.faults if isinstance(error, BadArguments) else (),
    )


def _declared_problem(error: BaseException, name: str, status: int) -> Problem:
    # A declared error that is not a CoterieError does not say whether the call has already had an effect.
    outcome = error.outcome if isinstance(error, CoterieError) else Outcome.UNKNOWN
    title = re.sub(r"(?<=[a-z0-9])(?=[A-Z])", " ", name).capitalize()
    return Problem(
        type=f"urn:coterie:error:{name}",
        title=title,
        status=status,
        detail=error.message if isinstance(error, CoterieError) else str(error),
        code=name,
        outcome=outcome.value,
        hint=error.hint if isinstance(error, CoterieError) else None,
    )
