"""Helpers that read and commit many keys in batches."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence

from ..errors import TooLarge
from ..ports.guarantees import SharingScope
from ..ports.store import Store
from .fencing import mark_not_applied

_READS_AT_ONCE = 128


async def read_many[V, T](store: Store, keys: Sequence[V], read: Callable[[V], Awaitable[T]]) -> list[T]:
    """Return `read(key)` for each key.

    On a networked engine the reads run concurrently, so that the server can answer them in one request.
    """
    if len(keys) > 1 and store.guarantees.scope is SharingScope.NETWORK:
        return await concurrently(read, keys)
    # Creating a task would cost more than the read.
    return [await mark_not_applied(read(key)) for key in keys]


async def concurrently[V, T](read: Callable[[V], Awaitable[T]], keys: Sequence[V]) -> list[T]:
    """Return `read(key)` for each key, with a bounded number of reads in flight."""
    found: list[T] = []
    for start in range(0, len(keys), _READS_AT_ONCE):
        found += await mark_not_applied(asyncio.gather(*map(read, keys[start : start + _READS_AT_ONCE])))
    return found


async def in_batches[T](
    items: Sequence[T], size: int, commit: Callable[[Sequence[T]], Awaitable[object]]
) -> None:
    """Pass up to `size` items at a time to `commit`. Halve the batch size whenever it raises `TooLarge`."""
    done = 0
    while batch := items[done : done + size]:
        try:
            await commit(batch)
        except TooLarge:
            if len(batch) == 1:
                raise
            size = len(batch) // 2
        else:
            done += len(batch)
        await asyncio.sleep(0)  # An embedded engine may respond without yielding to other tasks.
