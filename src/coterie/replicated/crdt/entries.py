"""The state of one key, the deltas that change it, and the one merge that serves every type.

A replica holds entries, each marked with the dot of the update that wrote it, and one version vector for all
keys. An entry whose dot the replica has seen, but which it does not hold, was replaced or deleted. So
deletions need no tombstones (Gonçalves et al., "DottedDB", 2017; Almeida et al., "Delta state replicated data
types", 2018).
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import groupby, pairwise
from typing import NamedTuple

import msgspec

from coterie._core.codec.hooks import ENCODER
from coterie._core.codec.records import record_decoder
from coterie.errors import CorruptData

from . import paths, tree
from .dots import Dot, Positive, VersionVector
from .tree import Entry

__all__ = [
    "CLEAR",
    "EMPTY",
    "Change",
    "CrdtDraft",
    "CrdtEntries",
    "Delta",
    "Entry",
    "pack",
    "pack_encoded",
    "unpack",
]

type Change = tuple[bytes, tuple[Dot, ...], bytes | None]
"""A path, the dots of the entries that are removed there, and the content of the new entry, if any."""

CLEAR = b"*"
"""The path prefix of a bulk removal, which keeps the delta that clears a large set small.

Such a change removes every entry under the rest of its path that its dots cover, except tombstones.
"""

_MAX_LISTED = 64
"""Clearing more entries than this is encoded as one bulk removal (`CLEAR`)."""
_MAX_PACKED_ENTRIES = 8
_MAX_PACKED_BYTES = 1024

_read_entries = record_decoder(tuple[tuple[bytes, Positive, Positive, bytes], ...], "a mergeable value")
# Not `Positive | tuple`, which crashes msgspec: see `codec.descriptions.type_info`.
_read_changes = record_decoder(
    list[tuple[bytes, list[int | tuple[Positive, Positive]], bytes | None]], "a delta"
)


class Delta(NamedTuple):
    """The entries that one update removed from a key and added to it."""

    dot: Dot
    changes: tuple[Change, ...]

    def ready(self, seen: VersionVector) -> bool:
        """Return whether this delta is causally ready at a replica with the version vector `seen`.

        The delta must be its writer's next update, and the replica must have seen every entry that it
        replaces.
        """
        return self.dot == seen.next(self.dot[0]) and all(
            seen.covers(dot) for _, replaced, _ in self.changes for dot in replaced
        )

    def encode(self) -> bytes:
        """Encode the changes without the delta's dot. Earlier dots of the same writer become offsets."""
        writer, number = self.dot
        changes = []
        for path, dots, content in self.changes:
            replaced: Sequence[int | Dot] = ()
            if dots:
                replaced = [number - dot[1] if dot[0] == writer else dot for dot in dots]
            changes.append((path, replaced, content))
        return ENCODER.encode(changes)

    @staticmethod
    def decode(dot: Dot, data: bytes) -> Delta:
        """Reverse `encode`; raise `CorruptData` for other bytes."""
        writer, number = dot
        changes: dict[bytes, Change] = {}
        for path, written, content in _read_changes(data):
            paths.check(path.removeprefix(CLEAR) if content is None else path, content)
            replaced = []
            for each in written:
                old = (writer, number - each) if isinstance(each, int) else each
                if old[0] == writer and not 0 < old[1] < number:
                    raise CorruptData("invalid delta: it replaces an update that did not come before it")
                replaced.append(old)
            if path in changes:
                raise CorruptData("a delta changes the same path twice")
            changes[path] = path, tuple(replaced), content
        return Delta(dot, tuple(changes.values()))


class CrdtEntries(msgspec.Struct, eq=False, gc=False):
    """The live entries of one key, sorted. Immutable: a change takes O(log n) and returns a new version."""

    root: tree.Tree = ()

    @staticmethod
    def of(entries: Iterable[Entry]) -> CrdtEntries:
        """Build a `CrdtEntries` from distinct entries in any order."""
        return CrdtEntries(tree.build(tuple(sorted(entries))))

    def __len__(self) -> int:
        return len(self.root)

    def __iter__(self) -> Iterator[Entry]:
        return iter(self.under(b""))

    def __eq__(self, other: object) -> bool:
        return self is other or (
            isinstance(other, CrdtEntries) and len(self) == len(other) and self.under(b"") == other.under(b"")
        )

    def __ne__(self, other: object) -> bool:
        return not self == other

    def __hash__(self) -> int:
        return hash(self.under(b""))

    def at(self, path: bytes) -> tuple[Entry, ...]:
        """Return the entries at `path`. There are several if they were written concurrently."""
        return tree.between(self.root, (path,), (path + b"\0",))

    def under(self, prefix: bytes) -> tuple[Entry, ...]:
        """Return the entries whose paths start with `prefix`, which is empty or ends in ASCII."""
        if not prefix:
            return self.root if isinstance(self.root, tuple) else tree.flatten(self.root)
        return tree.between(self.root, (prefix,), (paths.after(prefix),))

    def heads(self) -> Iterator[bytes]:
        """Yield the path prefix (field names and type tag) of each field with entries, in O(log n) each."""
        low = b""
        while entry := tree.first(self.root, (low,)):
            head = paths.head(entry[0])
            yield head
            low = paths.after(head)

    def apply(self, delta: Delta) -> CrdtEntries:
        """Return the entries after applying `delta`, which must be causally ready (`Delta.ready`)."""
        root = self.root
        (writer, number), changes = delta
        for path, replaced, content in changes:
            if content is None and path.startswith(CLEAR):
                root = _cleared(CrdtEntries(root), path[1:], VersionVector(replaced)).root
                continue
            for dot in replaced:
                root = tree.remove(root, (path, dot[0], dot[1]))
            if content is not None:
                root = tree.insert(root, (path, writer, number, content))
        return CrdtEntries(root)

    def encode(self) -> bytes:
        """Return an encoding that is the same for equal entries."""
        return ENCODER.encode(self.under(b""))

    @staticmethod
    def decode(data: bytes) -> CrdtEntries:
        """Reverse `encode`; raise `CorruptData` for other bytes."""
        entries = _read_entries(data)
        for entry in entries:
            paths.check(entry[0], entry[3])
        if len(entries) > 1 and any(a[:3] >= b[:3] for a, b in pairwise(entries)):
            raise CorruptData("the entries of a mergeable value are repeated or out of order")
        return CrdtEntries(tree.build(entries))


EMPTY: CrdtEntries = CrdtEntries()


def _cleared(entries: CrdtEntries, prefix: bytes, seen: VersionVector) -> CrdtEntries:
    return CrdtEntries.of(
        entry
        for entry in entries
        if entry[3] == paths.TOMBSTONE or not (entry[0].startswith(prefix) and seen.covers(entry[1:3]))
    )


def pack(entries: CrdtEntries) -> bytes | CrdtEntries:
    """Return the form in which to keep `entries` in memory. Few entries take far less room as bytes."""
    if len(entries.root) > _MAX_PACKED_ENTRIES:
        return entries
    packed = entries.encode()
    return packed if len(packed) <= _MAX_PACKED_BYTES else entries


def pack_encoded(encoded: bytes) -> bytes | CrdtEntries:
    """Like `pack(CrdtEntries.decode(encoded))`, but skip validation, for bytes that were validated before."""
    few = encoded[0] <= 0x90 + _MAX_PACKED_ENTRIES  # MessagePack's header of a short array.
    return encoded if few and len(encoded) <= _MAX_PACKED_BYTES else unpack(encoded)


def unpack(packed: bytes | CrdtEntries) -> CrdtEntries:
    """Reverse `pack`."""
    return CrdtEntries(tree.build(_read_entries(packed))) if isinstance(packed, bytes) else packed


class CrdtDraft(msgspec.Struct, eq=False):
    """An update in progress. It reads its own changes, and collects them into one delta."""

    entries: CrdtEntries
    dot: Dot
    now_s: float = 0
    open: bool = True
    copies: dict[bytes, list[Callable[[], bool]]] = {}
    """By field, a check for each mutable element that was read: has the user changed it in place?"""
    _changes: dict[bytes, Change] = {}

    def edits(self, prefix: bytes) -> bool:
        """Return whether something under `prefix` has been edited."""
        return any(path.removeprefix(CLEAR).startswith(prefix) for path in self._changes)

    def put(self, path: bytes, content: bytes | None, over: Iterable[Entry] | None = None) -> None:
        """Replace the entries `over` at `path` with a new entry, or remove them if `content` is None.

        `over` defaults to all entries at `path`. It must include any entry that this draft has put there.
        """
        root = self.entries.root
        dot = self.dot
        earlier = self._changes.pop(path, None)
        replaced = [*earlier[1]] if earlier else []
        if over is None:
            over = self.entries.at(path)
        for entry in over:
            root = tree.remove(root, entry[:3])
            old = entry[1:3]
            if old != dot:
                replaced.append(old)
        if content is not None:
            root = tree.insert(root, (path, dot[0], dot[1], content))
        if replaced or content is not None:
            self._changes[path] = path, tuple(replaced), content
        self.entries = CrdtEntries(root)

    def drop(self, entries: Iterable[Entry]) -> None:
        """Remove `entries`."""
        for path, group in groupby(entries, lambda entry: entry[0]):
            self.put(path, None, group)

    def clear(self, prefix: bytes, where: Callable[[Entry], bool] = bool) -> None:
        """Remove the entries under `prefix` that match `where`, except tombstones.

        If `where` matches an entry, it must also match the earlier entries of the same writer.
        """
        doomed = [each for each in self.entries.under(prefix) if each[3] != paths.TOMBSTONE and where(each)]
        seen = VersionVector(sorted(entry[1:3] for entry in doomed if entry[1:3] != self.dot))
        if seen and len(doomed) > _MAX_LISTED:
            self._changes[CLEAR + prefix] = CLEAR + prefix, tuple(seen.items()), None
            self.entries = _cleared(self.entries, prefix, seen)
            doomed = [entry for entry in doomed if entry[1:3] == self.dot]
        self.drop(doomed)

    def finish(self) -> tuple[Delta | None, CrdtEntries]:
        """Return the delta, or None if nothing changed, and the new entries."""
        if not self._changes:
            return None, self.entries
        return Delta(self.dot, tuple(self._changes.values())), self.entries
