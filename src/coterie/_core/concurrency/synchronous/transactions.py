"""Tells whether the calling code is inside a SQL transaction, where an exclusive lock would end too early."""

from __future__ import annotations

from collections.abc import Generator
from contextlib import contextmanager
from contextvars import ContextVar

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


def is_in_transaction() -> bool:
    """Return whether the calling code runs inside a transaction that Coterie has begun."""
    return bool(_OPEN.get())
