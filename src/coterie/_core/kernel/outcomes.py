"""Whether a call that has failed may have had an effect, and what its caller may learn of the failure."""

from __future__ import annotations

import logging
from traceback import walk_tb

from ..errors import Conflict, CoterieError, NotRunning, Outcome, Parked
from ..ports.context import Call
from ..ports.wire import Failure
from .error_registry import OURS, ErrorRegistry, is_confidential
from .executions import OUTAGES

__all__ = [
    "COME_BACK",
    "came_through_a_handle",
    "correct_outcome",
    "withheld",
]

_log = logging.getLogger("coterie.gateway")

COME_BACK = frozenset({408, 421, 425, 429, 503})
"""The statuses of HTTP after which proxies, browsers and libraries repeat a request by themselves."""


def correct_outcome(error: Exception, errors: ErrorRegistry, call: Call) -> None:
    """Set the outcome of `error` to unknown if its `not_applied` is not true of the whole call.

    An error of a map or of another call says `not_applied` if that one operation had no effect. If a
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
