"""Outages: transient errors that are not the fault of the work.

They are retried without using up attempts. The exception is a call that has timed out while it ran: the
method may simply need longer, and would then be repeated without end.
"""

import asyncio
from collections.abc import Awaitable, Callable

from ..codec import UndecodablePayload
from ..concurrency.background import backoff_s
from ..errors import DeadlineExceeded, LeaseLost, Outcome, Overloaded, TimedOut, Unavailable, outcome_of

OUTAGES = (DeadlineExceeded, Overloaded, Unavailable)
"""The errors that mean "no response for now"."""


def is_outage(error: BaseException) -> bool:
    """Return whether `error` is an outage, a lost lease, a missing payload key, or a group of only those."""
    if isinstance(error, BaseExceptionGroup):
        return all(map(is_outage, error.exceptions))
    return isinstance(error, (*OUTAGES, LeaseLost, UndecodablePayload)) and not isinstance(error, TimedOut)


def mark_call_timeout(error: DeadlineExceeded) -> DeadlineExceeded:
    """Record that `error` has ended a call of a method or of a guarded function. Return it."""
    vars(error)["_coterie_is_of_a_call"] = True
    return error


def uses_an_attempt(error: BaseException) -> bool:
    """Return whether an attempt that has ended with `error` counts as failed.

    A call's timeout is still an outage for the journal, so the next attempt resends the call with its key.
    """
    is_call_timeout = getattr(error, "_coterie_is_of_a_call", False)
    return not is_outage(error) or (is_call_timeout and outcome_of(error) is Outcome.UNKNOWN)


def is_cancelled() -> bool:
    """Return whether the current task was asked to cancel.

    If not, a `CancelledError` is an ordinary failure.
    """
    task = asyncio.current_task()
    return task is not None and task.cancelling() > 0


def as_failure(error: BaseException) -> BaseException:
    """Return an error that was just caught. A `GeneratorExit` that the program has raised becomes another.

    The one that closes a coroutine stays. Python raises that in each coroutine anew, so it has come from no
    inner call.
    """
    if not isinstance(error, GeneratorExit) or not (error.__traceback__ and error.__traceback__.tb_next):
        return error
    failure = RuntimeError("the function raised GeneratorExit")
    failure.__cause__ = error
    return failure


def is_panic(error: BaseException) -> bool:
    """Return whether `error` is neither an `Exception` nor a request to stop. `SystemExit` is an example."""
    return not isinstance(error, (Exception, asyncio.CancelledError, GeneratorExit, KeyboardInterrupt))


def outage_backoff_s(outages: int) -> float:
    """Return the maximum backoff after this many consecutive outages."""
    return backoff_s(outages, first_s=0.025, longest_s=5.0)


async def retry_during_outage[T](request: Callable[[], Awaitable[T]], random: Callable[[], float]) -> T:
    """Return the result of `request()`, retrying with backoff for as long as the engine is unavailable."""
    outages = 0
    while True:
        try:
            return await request()
        except asyncio.CancelledError:  # Some client libraries raise this when their connection is closed.
            if is_cancelled():
                raise
        except OUTAGES:
            pass
        outages += 1
        await asyncio.sleep(min(1.0, outage_backoff_s(outages)) * (0.5 + 0.5 * random()))
