"""Reads all entries under a key prefix in the Store, either once or by watching for changes."""

from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import aclosing
from typing import NoReturn

from ..errors import Outcome, Unavailable
from ..ports.store import ChangeBatch, Entry, Store


async def follow(store: Store, prefix: str, apply: Callable[[ChangeBatch], object]) -> NoReturn:
    """Pass each batch of a watch of `prefix` to `apply`; raise `Unavailable` when the watch ends."""
    async with aclosing(store.watch(prefix)) as batches:
        async for batch in batches:
            apply(batch)
    raise Unavailable(f"the engine closed the watch of {prefix!r}", outcome=Outcome.NOT_APPLIED)


async def pages(
    store: Store, prefix: str, *, after: str = "", size: int = 200
) -> AsyncIterator[Sequence[Entry]]:
    """Yield the entries under `prefix` in pages of `size`, for data that may not fit in memory."""
    page = await store.scan(prefix, after=after, limit=size)
    yield page.entries
    while page.more:
        page = await store.scan(prefix, after=page.entries[-1].key, limit=size)
        yield page.entries


async def read_all(store: Store, prefix: str) -> list[Entry]:
    """Return all entries under `prefix`. Beyond 1000 entries, the result may not be a consistent snapshot."""
    return [entry async for page in pages(store, prefix, size=1000) for entry in page]
