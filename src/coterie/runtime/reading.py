"""Reads of the Store that several blocks make: all that is under a prefix, once or forever."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import aclosing
from typing import NoReturn

from ..errors import Outcome, Unavailable
from ..ports.store import Batch, Entry, Store

__all__ = ["follow", "read_all"]


async def follow(store: Store, prefix: str, apply: Callable[[Batch], object]) -> NoReturn:
    """Pass each batch of a watch of `prefix` to `apply`; raise `Unavailable` when the watch ends."""
    async with aclosing(store.watch(prefix)) as batches:
        async for batch in batches:
            apply(batch)
    raise Unavailable(f"the engine has ended the watch of {prefix!r}", outcome=Outcome.NOT_APPLIED)


async def read_all(store: Store, prefix: str) -> list[Entry]:
    """Return all entries under `prefix`. More than a thousand need not be of one moment."""
    entries: list[Entry] = []
    more = True
    while more:
        page = await store.scan(prefix, after=entries[-1].key if entries else "")
        entries += page.entries
        more = page.more
    return entries
