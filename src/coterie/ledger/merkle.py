"""Merkle trees, without I/O.

Sources: RFC 6962 for hashes and proofs, and c2sp.org/tlog-tiles for tiles. A tile holds up to 256 hashes:
at level 0 of leaves, and at each higher level of the full tiles below. Tiles only grow.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from hashlib import sha256
from typing import NamedTuple

__all__ = [
    "HASH",
    "WIDTH",
    "LeafRange",
    "RightEdge",
    "Tile",
    "consistency",
    "inclusion",
    "leaf_of",
    "root_from",
    "root_of",
    "roots_from",
]

HASH, WIDTH = 32, 256
"""The bytes of a hash, and the hashes of a full tile."""
_HEIGHT, _LEVELS = 8, 8


class Tile(NamedTuple):
    level: int
    number: int

    def width_in(self, size: int) -> int:
        """Return how many hashes it has in a tree of `size` leaves."""
        return max(0, min(WIDTH, (size >> _HEIGHT * self.level) - WIDTH * self.number))


class LeafRange(NamedTuple):
    """The subtree of the leaves from `start` up to `end`."""

    start: int
    end: int

    def parts(self) -> Iterator[tuple[Tile, slice]]:
        """Yield where the hashes are from which each of its perfect subtrees is computed."""
        start = self.start
        while start < self.end:
            height = (self.end - start).bit_length() - 1
            level, within = divmod(height, _HEIGHT)
            number, first = divmod(start >> _HEIGHT * level, WIDTH)
            yield Tile(level, number), slice(first * HASH, (first + (1 << within)) * HASH)
            start += 1 << height


class RightEdge:
    """The tiles of a tree that are not full. Its root, and each append, need no others."""

    def __init__(self, size: int, tiles: Mapping[Tile, bytes]) -> None:
        self.size: int = size
        self.tiles: dict[Tile, bytes] = {each: tiles[each][: HASH * each.width_in(size)] for each in tiles}

    @staticmethod
    def tiles_of(size: int) -> list[Tile]:
        """Return the tiles at the edge of a tree."""
        last = (Tile(level, size >> _HEIGHT * (level + 1)) for level in range(_LEVELS))
        return [each for each in last if each.width_in(size)]

    def append(self, leaves: Sequence[bytes]) -> dict[Tile, bytes]:
        """Add leaves, and return the tiles that have changed."""
        changed: dict[Tile, bytes] = {}
        while leaves:
            room = WIDTH - self.size % WIDTH
            tile, added = Tile(0, self.size // WIDTH), b"".join(leaves[:room])
            self.size, leaves = self.size + len(added) // HASH, leaves[room:]
            while len(hashes := self.tiles.pop(tile, b"") + added) == WIDTH * HASH:
                changed[tile] = hashes
                tile, added = Tile(tile.level + 1, tile.number // WIDTH), _fold(hashes)
            changed[tile] = self.tiles[tile] = hashes
        return changed

    def root(self) -> bytes:
        return root_of(LeafRange(0, self.size), self.tiles)


def leaf_of(entry: bytes) -> bytes:
    return sha256(b"\0" + entry).digest()


def root_of(span: LeafRange, tiles: Mapping[Tile, bytes]) -> bytes:
    """Return the hash of a subtree. `tiles` must have those of its `parts`."""
    roots = [_fold(tiles[tile][part]) for tile, part in span.parts()]
    root = roots.pop() if roots else sha256().digest()
    while roots:
        root = _parent(roots.pop(), root)
    return root


def inclusion(index: int, size: int) -> list[LeafRange]:
    """Return the subtrees whose hashes prove that a leaf is in a tree, from the bottom up."""
    start, end, spans = 0, size, []
    while end - start > 1:
        left, right = _halves(start, end)
        (start, end), other = (left, right) if index < right.start else (right, left)
        spans.append(other)
    return spans[::-1]


def consistency(old: int, size: int) -> list[LeafRange]:
    """Return the subtrees whose hashes prove that a tree continues that of its first `old` leaves."""
    start, end, spans = 0, size, []
    while 0 < old < end:
        left, right = _halves(start, end)
        (start, end), other = (left, right) if old <= right.start else (right, left)
        spans.append(other)
    if start:  # Otherwise the subtree that is left is the old tree, whose root the verifier has.
        spans.append(LeafRange(start, end))
    return spans[::-1]


def root_from(leaf: bytes, index: int, size: int, proof: Iterable[bytes]) -> bytes | None:
    """Return the root that a proof of inclusion leads to; None if it cannot be one for this place."""
    spans, hashes = inclusion(index, size), list(proof)
    if not 0 <= index < size or len(spans) != len(hashes):
        return None
    for span, other in zip(spans, hashes, strict=True):
        leaf = _parent(leaf, other) if span.start > index else _parent(other, leaf)
    return leaf


def roots_from(old: int, root: bytes, proof: Iterable[tuple[LeafRange, bytes]]) -> tuple[bytes, bytes]:
    """Return the old and the new root that a proof of consistency leads to. It may build on `root`."""
    before = after = root
    for span, other in proof:
        if span.end == old:
            before = after = other
        elif span.start < old:
            before, after = _parent(other, before), _parent(other, after)
        else:
            after = _parent(after, other)
    return before, after


def _halves(start: int, end: int) -> tuple[LeafRange, LeafRange]:
    """Split a subtree. The size of the left part is the largest power of two below that of the whole."""
    middle = start + (1 << ((end - start - 1).bit_length() - 1))
    return LeafRange(start, middle), LeafRange(middle, end)


def _parent(left: bytes, right: bytes) -> bytes:
    return sha256(b"\1" + left + right).digest()


def _fold(hashes: bytes) -> bytes:
    """Return the root above a power of two of hashes."""
    while len(hashes) > HASH:
        pairs = range(0, len(hashes), 2 * HASH)
        hashes = b"".join([sha256(b"\1" + hashes[at : at + 2 * HASH]).digest() for at in pairs])
    return hashes
