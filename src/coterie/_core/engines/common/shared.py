"""Error helpers: the error for a closed engine, and failing several futures with one error."""

import asyncio
from collections.abc import Iterable
from typing import Any

from ...errors import CoterieError, Outcome, Unavailable


def engine_closed(outcome: Outcome = Outcome.NOT_APPLIED) -> Unavailable:
    """Return the error for a call to an engine that is closed."""
    return Unavailable("the engine is closed", outcome=outcome)


def _copy_of[E: Exception](error: E) -> E:
    """Return a copy of `error` if it is a `CoterieError`, and otherwise `error` itself.

    A single instance raised in several callers would accumulate all their tracebacks.
    """
    if not isinstance(error, CoterieError):
        return error
    copy = type(error)(error.message, hint=error.hint, outcome=error.outcome)
    copy.__cause__ = error.__cause__
    return copy


def fail(waiting: Iterable[asyncio.Future[Any]], error: Exception) -> None:
    """Fail each future that is not done yet with its own copy of `error`."""
    for future in waiting:
        if not future.done():
            future.set_exception(_copy_of(error))
            future.exception()  # Mark it as retrieved, or asyncio logs it if the caller has left.
