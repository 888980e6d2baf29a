"""The algorithms of Merkle trees: roots, inclusion proofs and consistency proofs. No I/O.

Sources: RFC 6962 for hashes and proofs, and c2sp.org/tlog-tiles for tiles. A tile holds up to 256 hashes. At
level 0 they are leaf hashes, and at each higher level they are the roots of the full tiles below. Tiles only
grow.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from hashlib import sha256
from typing import NamedTuple

HASH = 32
"""The size of a SHA-256 hash, in bytes."""
WIDTH = 256
"""The number of hashes in a full tile."""
_HEIGHT = 8
_LEVELS = 8


class Tile(NamedTuple):
    level: int
    number: int

    def width_in(self, size: int) -> int:
        """Return how many hashes this tile has in a tree of `size` leaves."""
        return max(0, min(WIDTH, (size >> _HEIGHT * self.level) - WIDTH * self.number))


class LeafRange(NamedTuple):
    """The subtree of the leaves from `start` up to `end`."""

    start: int
    end: int

    def parts(self) -> Iterator[tuple[Tile, slice]]:
        """Split the range into perfect subtrees, and yield the tile and byte slice with each one's hashes."""
        start = self.start
        while start < self.end:
            height = (self.end - start).bit_length() - 1
            level, within = divmod(height, _HEIGHT)
            number, first = divmod(start >> _HEIGHT * level, WIDTH)
            yield Tile(level, number), slice(first * HASH, (first + (1 << within)) * HASH)
            start += 1 << height


class RightEdge:
    """The partly filled tiles at the right edge of a Merkle tree.

    They suffice to append leaves and to compute the root.
    """

    def __init__(self, size: int, tiles: Mapping[Tile, bytes]) -> None:
        self.size: int = size
        self.tiles: dict[Tile, bytes] = {each: tiles[each][: HASH * each.width_in(size)] for each in tiles}

    @staticmethod
    def tiles_of(size: int) -> list[Tile]:
        """Return the partly filled tiles of a tree with `size` leaves."""
        last = (Tile(level, size >> _HEIGHT * (level + 1)) for level in range(_LEVELS))
        return [each for each in last if each.width_in(size)]

    def append(self, leaves: Sequence[bytes]) -> dict[Tile, bytes]:
        """Add leaves, and return the tiles that have changed."""
        changed: dict[Tile, bytes] = {}
        while leaves:
            room = WIDTH - self.size % WIDTH
            tile = Tile(0, self.size // WIDTH)
            added = b"".join(leaves[:room])
            self.size = self.size + len(added) // HASH
            leaves = leaves[room:]
            while len(hashes := self.tiles.pop(tile, b"") + added) == WIDTH * HASH:
                changed[tile] = hashes
                tile = Tile(tile.level + 1, tile.number // WIDTH)
                added = _fold(hashes)
            changed[tile] = hashes
            self.tiles[tile] = hashes
        return changed

    def root(self) -> bytes:
        return root_of(LeafRange(0, self.size), self.tiles)


def leaf_of(entry: bytes) -> bytes:
    return sha256(b"\0" + entry).digest()


def root_of(span: LeafRange, tiles: Mapping[Tile, bytes]) -> bytes:
    """Return the root hash of the subtree `span`. `tiles` must contain every tile of `span.parts()`."""
    roots = [_fold(tiles[tile][part]) for tile, part in span.parts()]
    root = roots.pop() if roots else sha256().digest()
    while roots:
        root = _parent(roots.pop(), root)
    return root


def inclusion(index: int, size: int) -> list[LeafRange]:
    """Return the subtrees whose hashes prove that a leaf is in a tree, from the bottom up."""
    start = 0
    end = size
    spans = []
    while end - start > 1:
        left, right = _halves(start, end)
        if index < right.start:
            start, end = left
            spans.append(right)
        else:
            start, end = right
            spans.append(left)
    return spans[::-1]


def consistency(old: int, size: int) -> list[LeafRange]:
    """Return the subtrees whose hashes prove that a tree extends the tree of its first `old` leaves."""
    start = 0
    end = size
    spans = []
    while 0 < old < end:
        left, right = _halves(start, end)
        if old <= right.start:
            start, end = left
            spans.append(right)
        else:
            start, end = right
            spans.append(left)
    if start:  # Otherwise the subtree that is left is the old tree, whose root the verifier has.
        spans.append(LeafRange(start, end))
    return spans[::-1]


def root_from(leaf: bytes, index: int, size: int, proof: Iterable[bytes]) -> bytes | None:
    """Compute the root from a leaf and its inclusion proof.

    Return None if the proof does not fit `index` and `size`.
    """
    spans = inclusion(index, size)
    hashes = list(proof)
    if not 0 <= index < size or len(spans) != len(hashes):
        return None
    for span, other in zip(spans, hashes, strict=True):
        leaf = _parent(leaf, other) if span.start > index else _parent(other, leaf)
    return leaf


def roots_from(old: int, root: bytes, proof: Iterable[tuple[LeafRange, bytes]]) -> tuple[bytes, bytes]:
    """Compute the old and the new root from a consistency proof.

    `root` is the known root of the first `old` leaves. A proof omits it if `old` is a power of two.
    """
    before = root
    after = root
    for span, other in proof:
        if span.end == old:
            before = other
            after = other
        elif span.start < old:
            before = _parent(other, before)
            after = _parent(other, after)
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
    """Return the Merkle root of concatenated hashes, whose number must be a power of two."""
    while len(hashes) > HASH:
        pairs = range(0, len(hashes), 2 * HASH)
        hashes = b"".join([sha256(b"\1" + hashes[at : at + 2 * HASH]).digest() for at in pairs])
    return hashes
