"""Whether a call that has failed may have had an effect, and what its caller may learn of the failure."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncGenerator, Awaitable
from traceback import walk_tb
from typing import Any

from ..errors import Conflict, CoterieError, DeadlineExceeded, NotRunning, Outcome, Parked, Unavailable
from .executions import OUTAGES
from .telemetry.logs import ErrorGroups, describe, mark_logged, request_id
from .telemetry.tracing import trace_ids
from ..ports.context import CURRENT, Call
from ..ports.wire import Failure
from ..ports.stepping import within
from .error_registry import OURS, ErrorRegistry, is_confidential, mark_confidential
from coterie.services.spec import MethodSpec

__all__ = [
    "COME_BACK",
    "OUTAGE_LOGGER",
    "Redirect",
    "StreamCutoff",
    "came_through_a_handle",
    "correct_outcome",
    "count_outage",
    "log_undeclared",
    "too_late",
    "withheld",
]

_log = logging.getLogger("coterie.services")

OUTAGE_LOGGER = "coterie.outages"
"""The `logger` of the error groups that `count_outage` makes."""
COME_BACK = frozenset({408, 421, 425, 429, 503})
"""The statuses of HTTP after which proxies, browsers and libraries repeat a request by themselves."""


class Redirect(Unavailable):
    """The call belongs elsewhere, and the client resends it. Traces and metrics show no error for that."""

    default_outcome = Outcome.NOT_APPLIED


class StreamCutoff:
    """Ends the streams of a node that shuts down, with an error that tells their readers to reconnect."""

    def __init__(self) -> None:
        self._ended = False
        self._waiting: dict[asyncio.Timeout, None] = {}

    def next(
        self, items: AsyncGenerator[Any, None], method: MethodSpec, until: float | None
    ) -> Awaitable[Any]:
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
            return mark_confidential(Unavailable(message, hint="call it again"), is_secret=False)
        return too_late(method, Outcome.UNKNOWN)


def too_late(method: MethodSpec, outcome: Outcome) -> DeadlineExceeded:
    """Return the error for a call whose deadline passed before it started (not applied) or while it ran."""
    when = "before it started" if outcome is Outcome.NOT_APPLIED else "while it ran"
    return DeadlineExceeded(f"the deadline of {method.target} was over {when}", outcome=outcome)


def correct_outcome(error: Exception, errors: ErrorRegistry, call: Call) -> None:
    """Set the outcome of `error` to unknown if its `not_applied` is not true of the whole call.

    An error of a map or of another service says `not_applied` if that one operation had no effect. If a
    method lets such an error through, the method may have changed something before. A method that knows
    better raises an error of its own `from` that one. A declared error keeps its outcome, unless its status
    would let a proxy repeat the call.
    """
    if not isinstance(error, CoterieError) or error.outcome is Outcome.UNKNOWN:
        return
    declared = errors.find(error)
    if not (call.acted or call.changing) or (declared and declared[1] not in COME_BACK):
        return
    # Clients or proxies repeat a call after these errors.
    is_retried = declared or isinstance(error, (*OUTAGES, NotRunning, Parked))
    if (is_retried and error.__cause__ is None) or came_through_a_handle(error) or _is_from_outside(error):
        error.outcome = Outcome.UNKNOWN


def _is_from_outside(error: BaseException) -> bool:
    """Return whether `error` has not passed through the method, as when its reply could not be stored."""
    return all(
        frame.f_globals.get("__name__", "").startswith(OURS) for frame, _ in walk_tb(error.__traceback__)
    )


def log_undeclared(error: BaseException, errors: ErrorRegistry, target: str, call: Call) -> None:
    """Log an exception of the method `target` in the context of its `call`, unless the app declares it."""
    if isinstance(error, CoterieError | Failure) or errors.find(error) is not None:
        return
    token = CURRENT.set(call)  # A stream fails in the context of its reader.
    try:
        _log.error("%s failed: %s: %s", target, type(error).__name__, error, exc_info=error)
        mark_logged(error)
    finally:
        CURRENT.reset(token)


def count_outage(error: BaseException, target: str, call: Call) -> None:
    """Have `coterie logs errors` list a missed deadline or an outage, at the line where the method waited.

    Nothing is written to the log: they come in floods, and any caller can set a short deadline.
    """
    if (groups := call.bindings.get(ErrorGroups)) is not None:
        message, raised = f"{target} failed: {describe(error)}", (type(error), error, None)
        record = logging.LogRecord(OUTAGE_LOGGER, logging.WARNING, "", 0, message, None, raised, target)
        groups.add(record, trace_ids().trace_id, request_id())


def withheld(error: BaseException) -> str:
    """Return the message for a caller from outside the app if it must not see that of `error`; else nothing.

    That message goes to the log instead.
    """
    if isinstance(error, Failure) and error.__cause__ is not None:
        error = error.__cause__
    if not isinstance(error, CoterieError) or error.__traceback__ is None or not is_confidential(error):
        return ""
    if not isinstance(error, Conflict):  # Those are part of ordinary work.
        _log.warning("a caller from outside the app gets the error %s: %s", error.code, error)
    return (type(error).__doc__ or error.code).partition("\n")[0]


def came_through_a_handle(error: BaseException) -> bool:
    """Return whether the method has called Coterie, and not raised the error itself."""
    trace, in_method = error.__traceback__, False
    while trace is not None:
        ours = trace.tb_frame.f_globals.get("__name__", "").startswith(OURS)
        if in_method and ours:
            return True
        in_method = in_method or not ours
        trace = trace.tb_next
    return False
