"""Validates idempotency keys, and lets user code attach a key to its calls."""

from collections.abc import Iterator
from contextlib import contextmanager

from coterie._core.concurrency.synchronous.presence import join_only_app
from coterie._core.ports.context import enter, leave
from coterie.errors import InvalidArgument

MAX_KEY = 255
"""The maximum length of an idempotency key, in characters."""


def check_key(key: object) -> str:
    """Return `key`, or raise `InvalidArgument` if it is not a valid idempotency key."""
    if not isinstance(key, str) or not 0 < len(key) <= MAX_KEY or not key.isprintable():
        shown = f"{key[:40]!r}" if isinstance(key, str) else repr(key)
        raise InvalidArgument(
            f"an idempotency key must have 1 to {MAX_KEY} printable characters, got {shown}"
        )
    return key


@contextmanager
def idempotency_key(key: str) -> Iterator[None]:
    """Attach the idempotency key `key` to the calls that are made inside this `with` block.

    All calls to an `@idempotent` method with the same key, from any caller, take effect once and receive the
    first call's reply, for as long as that reply is retained. So do calls to any method of another app,
    unless it is idempotent `by_nature`. The app's other methods ignore the key. The called services do not
    pass the key on to their own calls.
    """
    join_only_app()
    entered = enter(key=check_key(key))
    try:
        yield
    finally:
        leave(*entered)
