"""How a method that has failed is logged and reported, and how streams end when a node shuts down."""

import asyncio
import logging
from collections.abc import AsyncGenerator, Awaitable

from coterie import CoterieError
from coterie._core.concurrency.stepping import within
from coterie._core.effects.error_registry import ErrorRegistry, mark_confidential
from coterie._core.ports.context import CURRENT, Call
from coterie._core.ports.wire import Failure
from coterie._core.telemetry.failures import METHOD_FAILED
from coterie._core.telemetry.logs import ErrorGroups, describe_error, mark_logged, request_id
from coterie._core.telemetry.tracing import trace_ids
from coterie.errors import DeadlineExceeded, KeyReused, Outcome, Unavailable

from .spec import MethodSpec

_log = logging.getLogger("coterie.services")

OUTAGE_LOGGER = "coterie.outages"
"""The logger name under which `coterie logs errors` lists the timeouts and outages of methods."""


class Redirect(Unavailable):
    """Tells the client to resend the call to another node. Traces and metrics do not count an error."""

    default_outcome = Outcome.NOT_APPLIED


class KeyExpired(KeyReused):
    """A call was resent so late that its idempotency key may be forgotten. The caller parks its work."""

    code = "key_expired"
    default_outcome = Outcome.UNKNOWN


class StreamCutoff:
    """Ends the streams of a node that shuts down, with an error that tells their readers to reconnect."""

    def __init__(self) -> None:
        self._ended = False
        self._waiting: dict[asyncio.Timeout, None] = {}

    def next[T](self, items: AsyncGenerator[T], method: MethodSpec, until: float | None) -> Awaitable[T]:
        """Wait for the next item. Raises `DeadlineExceeded` at `until`, and `Unavailable` after `end`."""
        if self._ended:
            raise self._error(method)
        return within(items.asend(None), until, lambda: self._error(method), self._waiting)

    def end(self) -> None:
        """End all streams, including those that are waiting for an item."""
        self._ended = True
        for timeout in self._waiting:
            if not timeout.expired():
                timeout.reschedule(0)

    def _error(self, method: MethodSpec) -> Exception:
        if self._ended:
            message = f"the node that streams {method.target} is shutting down"
            return mark_confidential(Unavailable(message, hint="start the stream again"), is_secret=False)
        return too_late(method, Outcome.UNKNOWN)


def too_late(method: MethodSpec, outcome: Outcome) -> DeadlineExceeded:
    """Return the error for a call whose deadline passed before it started (not applied) or while it ran."""
    when = "before it started" if outcome is Outcome.NOT_APPLIED else "while it ran"
    return DeadlineExceeded(f"the deadline of {method.target} passed {when}", outcome=outcome)


def unreachable(name: str, error: BaseException) -> CoterieError:
    """Convert a network error to `Unavailable`. The original message is omitted, as it may name hosts."""
    message = f"{name} cannot reach a server that it needs ({type(error).__name__})"
    return mark_confidential(Unavailable(message, outcome=Outcome.UNKNOWN), is_secret=False)


def log_undeclared(error: BaseException, errors: ErrorRegistry, target: str, call: Call) -> None:
    """Log an exception of the method `target` in the context of its `call`, unless the app declares it."""
    if isinstance(error, (CoterieError, Failure)) or errors.find(error) is not None:
        return
    token = CURRENT.set(call)  # A stream fails in the context of its reader.
    try:
        _log.error(METHOD_FAILED, target, type(error).__name__, error, exc_info=error)
        mark_logged(error)
    finally:
        CURRENT.reset(token)


def count_outage(error: BaseException, target: str, call: Call) -> None:
    """Record a timeout or an outage for `coterie logs errors`, with the line where the method waited.

    Nothing is written to the log, because any caller could flood the log by setting short deadlines.
    """
    groups = call.bindings.get(ErrorGroups)
    if groups is not None:
        message = f"{target} failed: {describe_error(error)}"
        raised = (type(error), error, None)
        record = logging.LogRecord(OUTAGE_LOGGER, logging.WARNING, "", 0, message, None, raised, target)
        groups.add(record, trace_ids().trace_id, request_id())
