"""The stored forms of errors: the one that has ended a step or a run, and those that were retried."""

from collections.abc import Callable

import msgspec

from ..errors import Outcome, RemoteError
from ..ports.wire import Failure

_MAX_DETAIL_BYTES = 32 * 1024
_MAX_TEXT = 4000
_MAX_TRACEBACK = 8000
_LATEST_ATTEMPTS = 4
_MAX_ATTEMPT_TEXT = 200
_MAX_ATTEMPT_TRACEBACK = 2000


class Cause(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The stored form of an error."""

    code: str
    message: str
    hint: str
    outcome: Outcome
    detail: bytes = b""
    after_effect: bool = False
    """Whether the step may have had an effect before the error. A declared error keeps its own `outcome`."""
    traceback: str = ""
    """The end of the traceback. Empty if nothing was raised, as for a cancellation or a crashed worker."""
    preserved: bytes = b""
    """The serialized exception, to raise in a body. In a run's outcome, the payload codec has encoded it."""
    is_stored_reply: bool = False
    """Whether the error is a callee's stored reply, which a retry would get again without asking."""

    @classmethod
    def of(cls, failure: Failure) -> Cause:
        """Convert an error from its wire form to its stored form.

        An oversized error is truncated to its type, the beginning of its message and the end of its
        traceback.
        """
        detail = failure.detail
        if len(detail) > _MAX_DETAIL_BYTES:
            detail = b""
        return cls(
            code=failure.code,
            message=clipped(failure.message),
            hint=clipped(failure.hint),
            outcome=failure.outcome,
            detail=detail,
            traceback=failure.traceback[-_MAX_TRACEBACK:],
        )

    def is_same_error(self, other: Cause) -> bool:
        """Return whether two causes have the same code and message, whatever their tracebacks."""
        return self.code == other.code and self.message == other.message

    def __str__(self) -> str:
        return f"{self.type_name}: {self.message}"

    @property
    def type_name(self) -> str:
        """The name of the error's type, or its code if the app or Coterie declares it."""
        # Errors that the app does not declare all share one code, and carry their type name in `detail`.
        if self.code == RemoteError.code and self.detail:
            return str(msgspec.msgpack.decode(self.detail) or self.code)
        return self.code

    @property
    def failure(self) -> Failure:
        """The error in its wire form."""
        return Failure(
            self.code,
            self.message,
            hint=self.hint,
            outcome=self.outcome,
            detail=self.detail,
            traceback=self.traceback,
        )


def clipped(text: str) -> str:
    """Truncate an error message, because messages from other code can be megabytes long."""
    if len(text) <= _MAX_TEXT:
        return text
    return f"{text[:_MAX_TEXT]}..."


class FailedAttempt(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True, gc=False):
    """An attempt that has failed and was retried."""

    number: int
    at: float
    """When it failed, in seconds since 1970."""
    error: str
    traceback: str = ""


def with_attempt(earlier: tuple[FailedAttempt, ...], new: FailedAttempt) -> tuple[FailedAttempt, ...]:
    """Add an attempt to a bounded history: the first and the latest four. Only `new` keeps a traceback."""
    error = new.error[:_MAX_ATTEMPT_TEXT]
    new = FailedAttempt(new.number, new.at, error, new.traceback[-_MAX_ATTEMPT_TRACEBACK:])
    first, *later = (*without_tracebacks(earlier), new)
    return (first, *later[-_LATEST_ATTEMPTS:])


def with_texts(
    attempts: tuple[FailedAttempt, ...], change: Callable[[str], str]
) -> tuple[FailedAttempt, ...]:
    """Apply `change` to the errors and tracebacks of a history."""
    return tuple(
        FailedAttempt(each.number, each.at, change(each.error), change(each.traceback)) for each in attempts
    )


def without_tracebacks(attempts: tuple[FailedAttempt, ...]) -> tuple[FailedAttempt, ...]:
    """Return a history as it is kept once no further attempt follows."""
    return tuple(FailedAttempt(each.number, each.at, each.error) for each in attempts)
