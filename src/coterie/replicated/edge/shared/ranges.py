"""Finds the keys in which two copies differ, with traffic that grows with the size of the difference.

This is range-based set reconciliation (Meyer, 2023). It needs no history, so the centre keeps nothing for an
absent edge, and any centre node can answer.
"""

import asyncio
from bisect import bisect_left
from collections.abc import Iterable, Mapping
from hashlib import blake2b
from itertools import accumulate, pairwise
from operator import xor

from ...crdt import CrdtEntries
from .protocol import Range

EVERYTHING: Range = ("", "")
_FANOUT = 8


class Digests:
    """A hash of each key's value in one replica, from which the hash of any key range follows quickly."""

    def __init__(self, by_key: Mapping[str, int]) -> None:
        self.by_key: Mapping[str, int] = by_key
        self._keys = sorted(by_key)
        self._sums = list(accumulate((by_key[key] for key in self._keys), xor, initial=0))

    @classmethod
    async def of(cls, rows: Iterable[tuple[str, CrdtEntries]]) -> Digests:
        """Hash the keys that have entries. Other tasks run in between."""
        by_key = {}
        for count, (key, entries) in enumerate(rows, 1):
            if entries:
                hashed = blake2b(key.encode() + b"\xff" + entries.encode(), digest_size=8)
                by_key[key] = int.from_bytes(hashed.digest())
            if count % 500 == 0:
                await asyncio.sleep(0)
        return cls(by_key)

    def _bounds(self, span: Range) -> tuple[int, int]:
        low, high = span
        start = bisect_left(self._keys, low)
        end = bisect_left(self._keys, high) if high else len(self._keys)
        return start, end

    def keys(self, span: Range) -> list[str]:
        """Return the keys in a range, in order."""
        return self._keys[slice(*self._bounds(span))]

    def fingerprint(self, span: Range) -> int:
        """Return the XOR of the digests in a range."""
        start, end = self._bounds(span)
        return self._sums[start] ^ self._sums[end]

    def split(self, span: Range) -> list[Range]:
        """Return equal parts of a range, or nothing if it is cheaper to list its digests."""
        start, end = self._bounds(span)
        if end - start <= 3 * _FANOUT:
            return []
        cuts = (self._keys[start + (end - start) * part // _FANOUT] for part in range(1, _FANOUT))
        return list(pairwise((span[0], *cuts, span[1])))
