"""Reads and verifies a ledger's Merkle tree, whose tiles are stored in the engine."""

from collections.abc import AsyncIterable, Awaitable, Callable, Iterable, Mapping, Sequence

from coterie.errors import CorruptData

from .merkle import HASH, WIDTH, LeafRange, RightEdge, Tile, consistency, root_of, roots_from


def key_of(tile: Tile) -> str:
    """Return the map key under which a tile is stored."""
    return f"tiles/{tile.level}/{tile.number}"


class Tree:
    """A Merkle tree whose tiles are loaded through `read`.

    The tree's owner stores the size, and commits it together with the data that `RightEdge` appends. Tiles
    only grow, so tiles that are read after a size was read contain the tree of that size. All methods raise
    `CorruptData` if they do not. `name` and `hint` are used in error messages.
    """

    def __init__(self, name: str, read: Callable[[str], Awaitable[bytes | None]], *, hint: str = "") -> None:
        self._name = name
        self._read = read
        self._hint = hint

    def tampered(self, how: str) -> CorruptData:
        """Return the error that reports tampering with this tree. `how` describes the evidence."""
        return CorruptData(f"{self._name} was tampered with: {how}", hint=self._hint or None)

    async def tile(self, tile: Tile, size: int) -> bytes:
        """Return a tile as it was when the tree had `size` leaves."""
        length = HASH * tile.width_in(size)
        hashes = await self._read(key_of(tile)) or b""
        if len(hashes) < length:
            raise self.tampered(f"hashes are missing from {key_of(tile)}")
        return hashes[:length]

    async def edge(self, size: int) -> RightEdge:
        return RightEdge(size, {each: await self.tile(each, size) for each in RightEdge.tiles_of(size)})

    async def hashes(self, spans: Sequence[LeafRange]) -> list[bytes]:
        """Return the hash of each subtree."""
        size = max((each.end for each in spans), default=0)
        tiles: dict[Tile, bytes] = {}
        for span in spans:
            for tile, _ in span.parts():
                if tile not in tiles:
                    tiles[tile] = await self.tile(tile, size)
        return [root_of(each, tiles) for each in spans]

    async def root(self, size: int) -> bytes:
        return (await self.edge(size)).root()

    async def root_after(self, old: int, root: bytes, size: int) -> bytes:
        """Return the root at `size`, after verifying that the first `old` leaves still hash to `root`.

        Both roots are computed from the same hashes. Roots that were read separately could belong to
        unrelated trees.
        """
        if not old:
            return await self.root(size)
        spans = consistency(old, size)
        before, after = roots_from(old, root, zip(spans, await self.hashes(spans), strict=True))
        if old > size or before != root:
            raise self.tampered(f"it no longer has the {old:,} entries that were signed")
        return after

    async def verify(
        self, start: int, leaves: AsyncIterable[bytes], roots: Iterable[tuple[int, bytes]]
    ) -> None:
        """Compute the tree again from the leaf `start` on, and compare it with its tiles and with `roots`.

        `roots` are pairs of a size, none below `start`, and the root that the tree had at that size.
        """
        edge = await self.edge(start)
        waiting = sorted(roots, reverse=True)

        def compare_roots() -> None:
            while waiting and waiting[-1][0] == edge.size:
                if waiting.pop()[1] != edge.root():
                    raise self.tampered(f"its first {edge.size:,} entries do not match a checkpoint")

        compare_roots()
        async for leaf in leaves:
            changed = edge.append([leaf])
            if edge.size % WIDTH == 0:
                await self._compare(changed, edge.size)
            compare_roots()
        await self._compare(edge.tiles, edge.size)
        if waiting:
            raise self.tampered(f"it has {edge.size:,} entries, but a checkpoint has {waiting[0][0]:,}")

    async def _compare(self, computed: Mapping[Tile, bytes], size: int) -> None:
        for tile, hashes in sorted(computed.items()):
            stored = await self.tile(tile, size)
            if stored != hashes:
                at = next(at for at, byte in enumerate(hashes) if stored[at] != byte) // HASH
                what = key_of(tile) if tile.level else f"entry {tile.number * WIDTH + at}"
                raise self.tampered(f"{what} does not match its hash")
