"""Helpers for runs that several nodes find at once, and of which only one node can handle each."""

import asyncio
import logging
import zlib
from collections.abc import Awaitable, Callable, Sequence

from ..errors import Conflict, CorruptData, NotFound

_log = logging.getLogger("coterie.workflows")


def shares(keys: Sequence[str], nodes: Sequence[str], me: str) -> list[list[str]]:
    """Divide `keys` among `nodes`, so that they rarely conflict. `me` gets the first share."""
    ids = sorted({me, *nodes})
    rank = ids.index(me)
    divided: list[list[str]] = [[] for _ in ids]
    for key in keys:
        share = (zlib.crc32(key.encode()) - rank) % len(ids)
        divided[share].append(key)
    return divided


async def for_each[T](work: Callable[[str], Awaitable[T]], keys: Sequence[str]) -> list[T | None]:
    """Call `work` for all keys concurrently, and return the results.

    A result is None if the call hit a conflict, or if the run is missing or corrupt.
    """
    outcomes = await asyncio.gather(*(work(key) for key in keys), return_exceptions=True)
    results: list[T | None] = []
    for key, outcome in zip(keys, outcomes, strict=True):
        if isinstance(outcome, CorruptData):
            _log.error("skipping %s, which cannot be read: %s", key, outcome)
        if isinstance(outcome, (CorruptData, Conflict, NotFound)):
            results.append(None)
        elif isinstance(outcome, BaseException):
            raise outcome
        else:
            results.append(outcome)
    return results
