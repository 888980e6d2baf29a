"""Decides whether a failed call may have had an effect, and which error message its caller may see."""

import logging
from traceback import walk_tb

from ..errors import Conflict, CoterieError, NotRunning, Outcome, Parked
from ..ports.context import Call
from ..ports.wire import Failure
from . import OUTAGES
from .error_registry import MODULE_PREFIX, ErrorRegistry, is_confidential

_log = logging.getLogger("coterie.gateway")

AUTO_RETRIED_STATUSES = frozenset({408, 421, 425, 429, 503})
"""The HTTP statuses after which proxies, browsers and libraries retry a request automatically."""


def correct_outcome(error: Exception, errors: ErrorRegistry, call: Call) -> None:
    """Change the outcome of `error` to unknown, unless `not_applied` is true of the whole call.

    An error from a map or a nested call says `not_applied` if that one operation had no effect. But a method
    that lets such an error propagate may have changed something earlier. A method that knows that it changed
    nothing can raise its own error `from` the original. A declared error keeps its outcome, unless its HTTP
    status would make a proxy retry the call.
    """
    if not isinstance(error, CoterieError) or error.outcome is Outcome.UNKNOWN:
        return
    declared = errors.find(error)
    if not (call.acted or call.changing) or (declared and declared[1] not in AUTO_RETRIED_STATUSES):
        return
    # Clients or proxies retry a call after these errors.
    is_retried = declared or isinstance(error, (*OUTAGES, NotRunning, Parked))
    if (is_retried and error.__cause__ is None) or came_through_a_handle(error) or _is_from_outside(error):
        error.outcome = Outcome.UNKNOWN


def _is_from_outside(error: BaseException) -> bool:
    """Return whether `error` arose outside the method, such as when its reply could not be stored."""
    return all(
        frame.f_globals.get("__name__", "").startswith(MODULE_PREFIX)
        for frame, _ in walk_tb(error.__traceback__)
    )


def withheld(error: BaseException) -> str:
    """Return a generic message for outside callers if `error` is confidential, or else an empty string.

    The confidential message is logged instead.
    """
    if isinstance(error, Failure) and error.__cause__ is not None:
        error = error.__cause__
    if not isinstance(error, CoterieError) or error.__traceback__ is None or not is_confidential(error):
        return ""
    if not isinstance(error, Conflict):  # Conflicts are routine, so they are not logged.
        _log.warning("returned the error %s to a caller outside the app: %s", error.code, error)
    return (type(error).__doc__ or error.code).partition("\n")[0]


def came_through_a_handle(error: BaseException) -> bool:
    """Return whether `error` came from Coterie code that the method called, not from the method itself."""
    trace = error.__traceback__
    in_method = False
    while trace is not None:
        ours = trace.tb_frame.f_globals.get("__name__", "").startswith(MODULE_PREFIX)
        if in_method and ours:
            return True
        in_method = in_method or not ours
        trace = trace.tb_next
    return False
