"""Scans of merged maps that a retry replays."""

from __future__ import annotations

import math
from collections.abc import AsyncGenerator, Callable
from typing import Any, TypeVar

from coterie._core.effects.steps import recorded, recording

__all__ = ["recorded_scan"]

T = TypeVar("T")

_SCAN_ITEMS = 500
"""How many items one record holds."""


async def recorded_scan(
    name: str,
    scan: Callable[[str], AsyncGenerator[tuple[str, str, T], None]],
    tp: Any,
    *arguments: object,
    limit: int | None = None,
) -> AsyncGenerator[tuple[str, T], None]:
    """Yield up to `limit` keys and values of a scan, and record them in parts. Each value is a `tp`.

    `scan(after)` yields a place, a key and a value for all places above `after`, in their order. It continues
    where the replayed parts end, so it does not find what the code has written behind it.
    """
    replayed, after = set[str](), ""
    left = math.inf if limit is None else limit
    items: AsyncGenerator[tuple[str, str, T], None] | None = None

    async def read() -> list[tuple[str, str, T]]:
        nonlocal items
        items, part = items or scan(after), list[tuple[str, str, T]]()
        while len(part) < size and (item := await anext(items, None)) is not None:
            if item[1] not in replayed:  # A key may have moved ahead.
                part.append(item)
        return part

    try:
        while (size := min(left, 1 if recording() is None else _SCAN_ITEMS)) > 0:
            part = await recorded(name, read, list[tuple[str, str, tp]], *arguments, limit)
            if items is None and part:
                replayed.update(key for _, key, _ in part)
                after = part[-1][0]
            for _, key, value in part:
                yield key, value
            left = left - size if len(part) == size else 0
    finally:
        if items is not None:
            await items.aclose()
