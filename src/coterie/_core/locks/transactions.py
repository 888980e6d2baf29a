"""Tells whether the calling code is inside a SQL transaction, where an exclusive lock would end too early."""

from __future__ import annotations

from collections.abc import Generator
from contextlib import contextmanager
from contextvars import ContextVar

from ..concurrency.synchronous import Presence, has_loop

__all__ = ["is_in_transaction", "open_transaction"]

_OPEN: ContextVar[list[bool] | None] = ContextVar("coterie_open_transaction", default=None)
"""Holds a mutable flag, because a task that is created inside a transaction may outlive it."""


@contextmanager
def open_transaction() -> Generator[None, None, None]:
    """Record that the code in the `with` block runs inside a transaction that Coterie has begun."""
    is_open = [True]
    token = _OPEN.set(is_open)
    try:
        yield
    finally:
        is_open.clear()
        _OPEN.reset(token)


def is_in_transaction(presence: Presence) -> bool:
    """Return whether Coterie or the app's web framework has a transaction open for the calling code."""
    if _OPEN.get():
        return True
    return not has_loop() and presence.is_in_transaction()  # Django has no transactions in async code.
