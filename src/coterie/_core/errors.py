"""Every error that Coterie raises, each with the outcome of the operation that raised it.

After a failure, a caller in a distributed system must be able to answer the question "did it happen?". So
each error carries an `outcome`. `NOT_APPLIED` means that the operation certainly had no effect and may be
retried. `UNKNOWN` means that the operation may or may not have had an effect. The outcome of a timeout is
`UNKNOWN`.
"""

import enum
from collections.abc import Iterable
from datetime import timedelta
from difflib import get_close_matches
from typing import ClassVar

__all__ = [
    "AlreadyExists",
    "CallCycle",
    "Cancelled",
    "Conflict",
    "CorruptData",
    "CoterieError",
    "DeadlineExceeded",
    "Diverged",
    "Fenced",
    "FinalError",
    "HeuristicOutcome",
    "InvalidArgument",
    "InvalidConfiguration",
    "KeyReused",
    "LeaseLost",
    "NodeLost",
    "NotFound",
    "NotHereYet",
    "NotRunning",
    "Outcome",
    "Overloaded",
    "Parked",
    "PermissionDenied",
    "ProtocolError",
    "RateLimited",
    "RemoteError",
    "TimedOut",
    "TooLarge",
    "Unavailable",
    "Unsupported",
    "error_of_code",
    "most_similar",
    "outcome_of",
]


class Outcome(enum.StrEnum):
    """Whether a failed operation may have had an effect."""

    NOT_APPLIED = "not_applied"
    """The operation certainly had no effect, so it is safe to retry."""

    UNKNOWN = "unknown"
    """The operation may have had an effect, so retry it only if it is idempotent."""


class CoterieError(Exception):
    """The base class of all errors that Coterie raises.

    `message` says what went wrong, and `hint` says what to do about it. `outcome` defaults to the class's
    `default_outcome`, and an instance can set a more precise value.
    """

    code: ClassVar[str] = "error"
    """A stable identifier, used on the wire, in problem+json and in metrics."""

    default_outcome: ClassVar[Outcome] = Outcome.UNKNOWN
    """The `outcome` of errors of this class, unless they are given another."""

    retry_after_s: float | None = None
    """The minimum number of seconds to wait before a retry, if known."""

    def __init__(
        self,
        message: str = "",
        *,
        hint: str | None = None,
        outcome: Outcome | None = None,
        retry_after_s: float | timedelta | None = None,
    ) -> None:
        super().__init__(message)
        self.message = message
        """What went wrong, without the hint."""
        self.hint = hint
        """What to do about it, if that is known."""
        self.outcome: Outcome = outcome if outcome is not None else self.default_outcome
        """Whether the operation may have taken effect."""
        if isinstance(retry_after_s, timedelta):  # `ranges.in_seconds` imports this module.
            self.retry_after_s = retry_after_s.total_seconds()
        elif retry_after_s is not None:
            self.retry_after_s = retry_after_s

    def __str__(self) -> str:
        return f"{self.message} ({self.hint})" if self.hint else self.message

    def __reduce__(self) -> tuple[object, ...]:
        return (_rebuild, (type(self), self.message, self.hint, self.outcome), self.__dict__)


def _rebuild(cls: type[CoterieError], message: str, hint: str | None, outcome: Outcome) -> CoterieError:
    return cls(message, hint=hint, outcome=outcome)


def error_of_code(code: str) -> type[CoterieError]:
    """Return the error class in this module that has this `code`, or `CoterieError` if none has."""
    known = (each for each in globals().values() if isinstance(each, type) and issubclass(each, CoterieError))
    return next((each for each in known if each.code == code), CoterieError)


def outcome_of(error: BaseException) -> Outcome:
    """Return the outcome of the operation that raised `error`: `UNKNOWN` unless it is a `CoterieError`."""
    return error.outcome if isinstance(error, CoterieError) else Outcome.UNKNOWN


class Unavailable(CoterieError):
    """The system is temporarily unavailable, or refuses to answer because its answer might be wrong."""

    code = "unavailable"


class NotHereYet(Unavailable):
    """This node has not yet received changes that the caller has already seen elsewhere."""

    code = "not_here_yet"
    default_outcome = Outcome.NOT_APPLIED


class DeadlineExceeded(CoterieError):
    """The caller's deadline has passed. The work may still have been done."""

    code = "deadline_exceeded"


class TimedOut(DeadlineExceeded):
    """A workflow run has ended because it ran out of time. This is final: waiting will not change it."""

    code = "timed_out"


class Conflict(CoterieError):
    """The state that the operation expected has changed, because another operation came first."""

    code = "conflict"
    default_outcome = Outcome.NOT_APPLIED


class Fenced(Conflict):
    """A newer fencing token has been seen, so the caller no longer holds its lock or lease."""

    code = "fenced"


class AlreadyExists(Conflict):
    """The object to be created already exists."""

    code = "already_exists"


class KeyReused(Conflict):
    """The idempotency key was already used for a call of the same method with different arguments."""

    code = "key_reused"


class CallCycle(Conflict):
    """The call was rejected because it would deadlock: calls would wait for each other forever."""

    code = "call_cycle"


class Diverged(CoterieError):
    """Replayed or retried code behaved differently than before, so it was stopped before its next effect."""

    code = "diverged"


class Cancelled(CoterieError):
    """The work was cancelled. A cancelled workflow has undone its steps, unless it was terminated."""

    code = "cancelled"


class NodeLost(CoterieError):
    """The node that ran a task has died or stopped, and the task is declared not to be rerun in that case."""

    code = "node_lost"


class Parked(CoterieError):
    """The work cannot continue by itself. An operator has to inspect it, and then retry or cancel it."""

    code = "parked"


class HeuristicOutcome(CoterieError):
    """A database finished its part of a transaction contrary to the decision. An operator has to fix this."""

    code = "heuristic_outcome"


class LeaseLost(CoterieError):
    """The lease has expired or was revoked, so the resource that it protected may have another holder."""

    code = "lease_lost"
    default_outcome = Outcome.NOT_APPLIED


class Overloaded(CoterieError):
    """The request was rejected immediately because a limit was reached. Try again later."""

    code = "overloaded"
    default_outcome = Outcome.NOT_APPLIED


class RateLimited(Overloaded):
    """The caller has exceeded its rate limit. `retry_after_s` says when to try again."""

    code = "rate_limited"


class NotFound(CoterieError):
    """The requested object does not exist."""

    code = "not_found"
    default_outcome = Outcome.NOT_APPLIED


class InvalidArgument(CoterieError, ValueError):
    """The caller passed an invalid argument. The message says what was expected."""

    code = "invalid_argument"
    default_outcome = Outcome.NOT_APPLIED


class TooLarge(InvalidArgument):
    """A key, value, frame or body is larger than its limit."""

    code = "too_large"


class InvalidConfiguration(CoterieError, ValueError):
    """The application or its configuration is invalid and cannot run as it is."""

    code = "invalid_configuration"
    default_outcome = Outcome.NOT_APPLIED


class Unsupported(InvalidConfiguration):
    """A declaration needs a guarantee that the chosen engine does not provide."""

    code = "unsupported"


class PermissionDenied(CoterieError):
    """The caller does not have permission for this operation."""

    code = "permission_denied"
    default_outcome = Outcome.NOT_APPLIED


class NotRunning(CoterieError, RuntimeError):
    """A handle was used outside of a running node or connection."""

    code = "not_running"
    default_outcome = Outcome.NOT_APPLIED


class ProtocolError(CoterieError):
    """The peer broke the protocol: a malformed, oversized or unexpected frame."""

    code = "protocol_error"


class CorruptData(CoterieError):
    """Stored data is corrupt, or was written by a newer version."""

    code = "corrupt_data"
    default_outcome = Outcome.NOT_APPLIED


class FinalError(CoterieError):
    """Raised by a task or a step to fail at once, because another attempt would fail in the same way.

    Give it a message, or an exception. In that case the step fails with that exception.
    """

    code = "final_error"

    def __init__(
        self, error: Exception | str = "", *, hint: str | None = None, outcome: Outcome | None = None
    ) -> None:
        super().__init__(str(error), hint=hint, outcome=outcome)
        self.error: Exception | None = None
        """The exception that it wraps, if any."""
        if isinstance(error, Exception):
            self.error = error


class RemoteError(CoterieError):
    """A remote call raised an error whose type is not declared on the caller's side.

    `type_name` is the qualified name of the remote type. `remote_traceback` is the remote traceback as a
    string. Python prints it below the error's own traceback, but `str(error)` does not include it.
    """

    code = "remote_error"

    def __init__(
        self,
        message: str = "",
        *,
        type_name: str = "",
        remote_traceback: str = "",
        hint: str | None = None,
        outcome: Outcome | None = None,
    ) -> None:
        super().__init__(message, hint=hint, outcome=outcome)
        self.type_name = type_name
        """The name of the original exception's class."""
        self.remote_traceback = remote_traceback
        """The original traceback, as text."""
        if remote_traceback:
            self.add_note(f"\nRemote traceback:\n{remote_traceback}")

    def __str__(self) -> str:
        text = super().__str__()
        return f"{self.type_name}: {text}" if self.type_name else text


def most_similar(name: str, known: Iterable[str]) -> str | None:
    """Return the closest match for `name` in `known`, or None. Used for "did you mean ...?" hints."""
    return next(iter(get_close_matches(name, list(known), n=1)), None)
