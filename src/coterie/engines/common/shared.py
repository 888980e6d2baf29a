"""Errors for the callers that wait for the same operation, or that have left."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from typing import Any, TypeVar

from ...errors import CoterieError

__all__ = ["copy_of", "fail"]

E = TypeVar("E", bound=Exception)


def copy_of(error: E) -> E:
    """Return a copy if `error` is one of Coterie's: one that several callers raise collects tracebacks."""
    if not isinstance(error, CoterieError):
        return error
    copy = type(error)(error.message, hint=error.hint, outcome=error.outcome)
    copy.__cause__ = error.__cause__
    return copy


def fail(waiting: Iterable[asyncio.Future[Any]], error: Exception) -> None:
    """End the futures that are not done, each with its own copy of `error`."""
    for future in waiting:
        if not future.done():
            future.set_exception(copy_of(error))
            future.exception()  # Or asyncio would log it if nobody waits any more.
