"""Tells whether the calling code is inside a SQL transaction, where an exclusive lock would end too early."""

from collections.abc import Generator
from contextlib import contextmanager
from contextvars import ContextVar

_OPEN: ContextVar[list[object] | None] = ContextVar("coterie_open_transaction", default=None)
"""Holds the database until the transaction ends, because a task that is created inside may outlive it."""


@contextmanager
def open_transaction(database: object) -> Generator[None]:
    """Record that the code in the `with` block runs inside a transaction that Coterie has begun."""
    still_open = [database]
    token = _OPEN.set(still_open)
    try:
        yield
    finally:
        still_open.clear()
        _OPEN.reset(token)


def is_in_transaction() -> bool:
    """Return whether the calling code runs inside a transaction that Coterie has begun."""
    return bool(_OPEN.get())


def is_in_transaction_of(database: object) -> bool:
    """Like `is_in_transaction`, for one database."""
    return _OPEN.get() == [database]
