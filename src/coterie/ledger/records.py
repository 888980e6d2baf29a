"""The stored form of a ledger.

It consists of three strong maps, so that one transaction can change them all and move the topic's cursor.
"""

import math
import re
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from functools import partial
from hashlib import sha256

import msgspec

from coterie import Durability, StrongMap, Transaction
from coterie._core.codec.payloads import PayloadHook
from coterie._core.codec.records import record_decoder
from coterie._core.maps.binding import binding_of

from .merkle import HASH, WIDTH, leaf_of
from .receipts import EVENT, SALT_BYTES, entry_of
from .tree import Tree, key_of

HEAD = "head"


class TreeHead(msgspec.Struct, frozen=True, array_like=True):
    """The size of the Merkle tree, and the offset and time of the last event that was read from the topic."""

    size: int = 0
    offset: int = -1
    time: float = 0.0


class LedgerRecord(msgspec.Struct, frozen=True, array_like=True):
    """The data of an event or an erasure, whose hash is in the tree.

    `extra` is a salt and a label: see `receipts`.
    """

    position: int
    extra: bytes
    data: bytes

    @property
    def id(self) -> str | None:
        """The event's id, which may be empty, or None if this record describes an erasure."""
        label = self.extra[SALT_BYTES:]
        if not label.startswith(EVENT):
            return None
        return label.removeprefix(EVENT).decode(errors="replace")


class Erasure(msgspec.Struct, frozen=True):
    """The content of a ledger entry that says why the event at `position` was erased. Stored as JSON."""

    position: int
    reason: str


class Seal(msgspec.Struct, frozen=True):
    """The stored state of a ledger's signing: its latest checkpoints as text, and its alarm."""

    signed: str = ""
    """The latest checkpoint that the ledger has signed. It is stored before any witness sees it."""
    signed_at: float = 0.0
    published: str = ""
    """The latest checkpoint that a quorum of witnesses has cosigned."""
    alarm: str = ""
    """The reason why the ledger has stopped signing checkpoints, or an empty string."""


_read_head = record_decoder(TreeHead, "the size of a ledger")
_read_seal = record_decoder(Seal, "the checkpoints of a ledger")
read_erasure: Callable[[bytes], Erasure] = msgspec.json.Decoder(Erasure).decode


def id_key(id_: str) -> str:
    """Return the index key of the first event with this id. Later events with the id add `/<position>`."""
    return sha256(id_.encode(errors="replace")).hexdigest()[:32]


class LedgerStorage:
    """Reads and writes the maps of the ledger `name`.

    Their names contain a dot, so they cannot clash with the maps of a program.
    """

    def __init__(self, name: str, payload_hook: PayloadHook) -> None:
        # A tree that loses its end would be signed twice, differently.
        self.parts: StrongMap[bytes] = StrongMap(f"{name}.tree", bytes, durability=Durability.POWER_LOSS)
        """The map with the tree's size, its tiles, the entries of each tile, and the signed checkpoints."""
        self.pages: StrongMap[list[LedgerRecord]] = StrongMap(
            f"{name}.records", list[LedgerRecord], payload_hook=payload_hook
        )
        """The map of record pages. A page holds the records of one append, keyed by its last position."""
        self.ids: StrongMap[int] = StrongMap(f"{name}.ids", int)
        """The index from the `id_key` of an event to its position in the ledger."""
        self._what = f"the ledger {name!r}"
        self.tree: Tree = Tree(
            self._what, self.parts.get, hint="see docs/how-to/integrations/ledger.md#after-an-alarm"
        )

    async def head(self, txn: Transaction | None = None) -> TreeHead:
        if txn is None:
            stored = await self.parts.get(HEAD, b"")
        else:
            stored = await txn.get(self.parts, HEAD, b"")
        return _read_head(stored) if stored else TreeHead()

    async def seal(self, origin: str) -> Seal:
        stored = await self.parts.get(self.seal_key(origin))
        return Seal() if stored is None else _read_seal(stored)

    @staticmethod
    def seal_key(origin: str) -> str:
        return f"seals/{origin}"

    async def entries(self, number: int, width: int) -> list[bytes]:
        """Return the first `width` entries of a tile."""
        stored = await self.parts.get(f"entries/{number}", b"")
        if len(stored) < width * HASH:
            raise self.tree.tampered(f"entry {number * WIDTH + len(stored) // HASH} is missing")
        return [stored[at : at + HASH] for at in range(0, width * HASH, HASH)]

    async def page_at(self, position: int) -> tuple[int, list[LedgerRecord]] | None:
        """Return the last position and the records of the page that covers `position`, if there is one."""
        binding = binding_of(self.pages)
        after = binding.locate(_page_key(position - 1)) if position else ""
        found, _ = await binding.page(binding.locate_prefix(""), after, 1)
        if not found:
            return None
        last = found[0].key.removeprefix(binding.prefix)
        if not re.fullmatch("[0-9]{16}", last):
            raise self.tree.tampered(f"the key {last!r:.60} among its records was written by another program")
        return int(last), self.pages._decode(found[0])

    async def record_at(self, position: int) -> LedgerRecord | None:
        _, records = await self.page_at(position) or (0, [])
        return next((each for each in records if each.position == position), None)

    async def records(self, start: int, end: int) -> AsyncIterator[tuple[int, LedgerRecord | None]]:
        """Yield each position from `start` up to `end`, with its record unless that is gone."""
        while start < end:
            last, records = await self.page_at(start) or (end, [])
            found = {each.position: each for each in records}
            for position in range(start, min(last + 1, end)):
                yield position, found.get(position)
            start = max(start, last) + 1

    async def verify_ids(self, records: Iterable[LedgerRecord]) -> None:
        """Raise `CorruptData` unless the id index points to each of these records that has an id."""
        keys = {}
        for record in records:
            id_ = record.id
            if id_:
                keys[record.position] = id_key(id_)
        firsts = await self.ids.get_many(keys.values())
        for position, key in keys.items():
            first = firsts.get(key, math.inf)
            if first == position:
                continue
            if first > position or await self.ids.get(f"{key}/{position}") != position:
                raise self.tree.tampered(f"entry {position} is no longer found by its id")

    async def append(self, txn: Transaction, head: TreeHead, records: Sequence[LedgerRecord]) -> None:
        """Append records to the ledger in `txn`.

        `head` must have the size that `txn` has read, and the topic offset and time to store.
        """
        entries = [entry_of(each.extra, each.data) for each in records]
        edge = await Tree(self._what, partial(txn.get, self.parts)).edge(head.size)
        for tile, hashes in edge.append([leaf_of(each) for each in entries]).items():
            txn.put(self.parts, key_of(tile), hashes)
            if tile.level == 0:
                first = tile.number * WIDTH - head.size
                key = f"entries/{tile.number}"
                earlier = await txn.get(self.parts, key, b"") if first < 0 else b""
                txn.put(self.parts, key, b"".join([earlier, *entries[max(0, first) : first + WIDTH]]))
        if records:
            txn.put(self.pages, _page_key(edge.size - 1), list(records))
        txn.put(self.parts, HEAD, msgspec.msgpack.encode(TreeHead(edge.size, head.offset, head.time)))

    async def remove(self, txn: Transaction, position: int, id_: str | None) -> bool:
        """Delete the record of an event, and return whether it was there. `txn` must have read the head."""
        last, records = await self.page_at(position) or (0, [])
        kept = [each for each in records if each.position != position or each.id is None]
        if id_ is not None and any(each.position == position and each.id != id_ for each in records):
            raise self.tree.tampered(
                f"the id {id_!r:.60} leads to entry {position}, which has a different id"
            )
        if len(kept) < len(records):
            txn.put(self.pages, _page_key(last), kept)
        return len(kept) < len(records)


def _page_key(last: int) -> str:
    return f"{last:016}"
