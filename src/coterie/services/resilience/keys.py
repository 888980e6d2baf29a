"""Idempotency keys: what they look like, and how a program gives one to its calls."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from coterie.errors import InvalidArgument
from coterie.lowlevel import current, enter, leave

__all__ = ["MAX_KEY", "check_key", "idempotency_key"]

MAX_KEY = 255
"""The longest idempotency key, in characters."""


def check_key(key: object) -> str:
    """Return `key`; raise `InvalidArgument` if it cannot be an idempotency key."""
    if not isinstance(key, str) or not 0 < len(key) <= MAX_KEY or not key.isprintable():
        shown = f"{key[:40]!r}" if isinstance(key, str) else repr(key)
        raise InvalidArgument(f"an idempotency key has 1 to {MAX_KEY} printable characters, unlike {shown}")
    return key


@contextmanager
def idempotency_key(key: str) -> Iterator[None]:
    """Give the calls within this block the idempotency key `key`.

    All calls of an `@idempotent` method with the same key, wherever they come from, have one effect and get
    the first reply, for as long as the reply is kept. Other methods ignore the key. The services that are
    called do not pass it on.
    """
    current()  # Raises an error outside of a node.
    entered = enter(key=check_key(key))
    try:
        yield
    finally:
        leave(*entered)
