"""Journaled scans of replicated maps, so that code that runs again sees the same items."""

import math
from collections.abc import AsyncGenerator, Callable
from typing import Any

from coterie._core.effects.steps import recorded, recording

_SCAN_ITEMS = 500
"""The maximum number of scanned items in one journal record."""


async def recorded_scan[T](
    name: str,
    scan: Callable[[str], AsyncGenerator[tuple[str, str, T]]],
    tp: Any,
    *arguments: object,
    limit: int | None = None,
) -> AsyncGenerator[tuple[str, T]]:
    """Yield up to `limit` keys and values of a scan, and journal them in pages. Each value is a `tp`.

    `scan(after)` must yield `(cursor, key, value)` for all cursors above `after`, in order. After a replay,
    the scan resumes at the last journaled cursor, so it does not see keys written before that cursor since.
    """
    replayed = set[str]()
    after = ""
    left = math.inf if limit is None else limit
    items: AsyncGenerator[tuple[str, str, T]] | None = None

    async def read() -> list[tuple[str, str, T]]:
        nonlocal items
        if items is None:
            items = scan(after)
        part: list[tuple[str, str, T]] = []
        while len(part) < size and (item := await anext(items, None)) is not None:
            if item[1] not in replayed:  # A key may have moved ahead.
                part.append(item)
        return part

    try:
        while left > 0:
            page_size = 1 if recording() is None else _SCAN_ITEMS
            size = min(left, page_size)
            part = await recorded(name, read, list[tuple[str, str, tp]], *arguments, limit)
            if items is None and part:
                replayed.update(key for _, key, _ in part)
                after = part[-1][0]
            for _, key, value in part:
                yield key, value
            if len(part) != size:
                break
            left -= size
    finally:
        if items is not None:
            await items.aclose()
