"""Which HTTP status an error gets, and its problem details (RFC 9457).

A client learns what was wrong, whether the call may have had an effect all the same (`outcome`), and what to
do (`hint`). An error that the program has not declared is logged with its trace. The client gets only the
identifier under which to find it.
"""

from __future__ import annotations

import math
import re
from http import HTTPStatus
from typing import Any, ClassVar

import msgspec

from ..errors import (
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
from ..kernel.error_registry import ErrorRegistry
from ..kernel.outcomes import COME_BACK, withheld

__all__ = [
    "PROBLEM_HEADERS",
    "STATUSES",
    "ArgumentFault",
    "BadArguments",
    "HttpError",
    "Problem",
    "ResponseHeaders",
    "coterie_problem",
    "http_problem",
    "internal_problem",
    "problem_of",
]

ResponseHeaders = list[tuple[bytes, bytes]]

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
    KeyReused: 422,  # By the draft of the Idempotency-Key header.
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
"""The status of an error and of its subclasses, where the nearest class counts. All others have 500."""

_RETRY_AFTER_S = 1
"""How long a client should wait if the error does not say: long enough for a failover."""


class ArgumentFault(msgspec.Struct, frozen=True, omit_defaults=True):
    """What is wrong with one argument."""

    parameter: str
    """The parameter, or the unknown name; empty when the body as a whole is wrong."""
    pointer: str
    """Where in the body, as a JSON pointer in a URI fragment (RFC 6901)."""
    message: str
    expected: str = ""
    """The type that was expected there."""


class Problem(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The body of every response that is not a result."""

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
    """A request that cannot become a call."""

    code: ClassVar[str] = "http"
    default_outcome = Outcome.NOT_APPLIED

    def __init__(
        self, status: int, message: str, *, hint: str | None = None, headers: ResponseHeaders | None = None
    ) -> None:
        super().__init__(message, hint=hint)
        self.status = status
        self.headers: ResponseHeaders = headers or []


class BadArguments(InvalidArgument):
    """The arguments of a call are not what its method takes."""

    def __init__(
        self, message: str, *, hint: str | None = None, faults: tuple[ArgumentFault, ...] = ()
    ) -> None:
        super().__init__(message, hint=hint)
        self.faults = faults


def problem_of(
    error: BaseException, declared: ErrorRegistry, *, for_operator: bool = False
) -> tuple[Problem, ResponseHeaders] | None:
    """Return what a client is told of `error`, and headers for the response.

    None if the error is internal, so that the client may only get an `internal_problem`. Only an
    operator is told about the engine, and why work is parked.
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
    if not for_operator and (message := withheld(error)):
        problem = msgspec.structs.replace(problem, detail=message, hint=None)
    return problem, headers


def coterie_problem(error: CoterieError, status: int) -> tuple[Problem, ResponseHeaders]:
    """Return what a client is told of an error of Coterie, and headers for the response."""
    return _for_proxies(_problem(error, status, error.code), error)


def http_problem(error: HttpError) -> Problem:
    """Return what a client is told of a request that cannot become a call."""
    phrase = HTTPStatus(error.status).phrase
    return _problem(error, error.status, phrase.lower().replace(" ", "_").replace("-", "_"))


def _for_proxies(problem: Problem, error: BaseException) -> tuple[Problem, ResponseHeaders]:
    """Return a response that invites a proxy to repeat the call only if that has had no effect."""
    if problem.status not in COME_BACK:
        return problem, []
    if not isinstance(error, CoterieError) or error.outcome is Outcome.UNKNOWN:
        return msgspec.structs.replace(problem, status=502), []
    # The header has whole seconds. They are rounded up: a client that comes too early is refused again.
    seconds = _RETRY_AFTER_S if error.retry_after_s is None else max(1, math.ceil(error.retry_after_s))
    return problem, [(b"retry-after", b"%d" % min(seconds, 86400))]


def internal_problem(identifier: str) -> Problem:
    """Return what a client is told of an error that was logged under `identifier`."""
    return Problem(
        type="urn:coterie:error:internal",
        title="Internal error",
        status=500,
        detail="The request failed with an error that it does not declare.",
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
    # A declared error that is not a CoterieError does not say whether the call had an effect before.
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
