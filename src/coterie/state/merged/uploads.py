"""`Upload`: many updates of an edge node, squashed into one change of a log. No I/O.

The node that receives an upload records it under a dot of its own. So every replica applies every upload,
even if an edge has sent overlapping ones to different nodes, and the order does not matter: an entry
survives only if every upload that spans its dot lists it. That also holds if the edge contradicts itself.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from functools import reduce
from typing import TypeAlias

import msgspec

from ...ports.codec import record_decoder
from ..crdt import Entries, tree
from ..crdt.dots import Natural, Positive

__all__ = ["UPLOAD", "Entry", "Patch", "Upload", "read_spans", "read_upload"]

UPLOAD = ""
"""The key of a change whose delta is an `Upload`."""

Entry: TypeAlias = tuple[bytes, Positive, Positive, bytes]
Spans: TypeAlias = dict[Positive, tuple[Natural, Positive]]


class Patch(msgspec.Struct, frozen=True, array_like=True):
    """The difference between two states of a key. A removed entry is named by its path and its dot."""

    key: str
    added: list[Entry]
    removed: list[tuple[bytes, Positive, Positive]]

    @classmethod
    def between(cls, key: str, old: Iterable[Entry], new: Iterable[Entry]) -> Patch:
        """Return what turns `old` into `new`."""
        if isinstance(old, Entries) and isinstance(new, Entries):
            old, new = tree.difference(old.root, new.root)
        before, after = set(old), set(new)
        return cls(key, sorted(after - before), sorted(entry[:3] for entry in before - after))

    def __bool__(self) -> bool:
        return bool(self.added or self.removed)

    def applied_to(self, entries: Entries) -> Entries:
        """Return the entries after this patch, in a time that depends on the size of the patch."""
        root, added = entries.root, {entry[:3]: entry for entry in self.added}
        removed = dict.fromkeys((*self.removed, *added))
        if len(entries) < 10 * len(removed):
            return Entries.of([*(each for each in entries if each[:3] not in removed), *added.values()])
        return Entries(reduce(tree.insert, added.values(), reduce(tree.remove, removed, root)))


class Upload(msgspec.Struct, frozen=True, array_like=True):
    """Patches, one for each key, that take effect together. It is a delta-interval (Almeida et al., 2018)."""

    patches: list[Patch]
    spans: Spans = {}
    """For each writer, `(after, last)`: the upload stands for its updates with `after < number <= last`.
    The entries of those updates that no patch adds were replaced."""

    def includes(self, entry: Entry) -> bool:
        """Return whether an entry was written by one of the updates that this stands for."""
        after, last = self.spans.get(entry[1], (0, 0))
        return after < entry[2] <= last

    def results(
        self,
        seen: Mapping[int, int],
        get: Callable[[str], Entries],
        written_by: Callable[[set[int]], Iterable[str]],
    ) -> dict[str, Entries]:
        """Return the new entries by key, for a replica that has `seen` so much of the spans' writers."""
        patches, results = {patch.key: patch for patch in self.patches}, {}
        overlapping = {writer for writer, (after, _) in self.spans.items() if after < seen[writer]}
        earlier: dict[str, list[Entry]] = {}  # What other uploads have brought of the same updates.
        for key in written_by(overlapping) if overlapping else ():
            if found := list(filter(self.includes, get(key))):
                earlier[key] = found
                patches.setdefault(key, Patch(key, [], []))
        for key, patch in patches.items():
            before, listed = get(key), set(patch.added)
            replaced = [entry[:3] for entry in earlier.get(key, ()) if entry not in listed]
            new = [entry for entry in patch.added if entry[2] > seen.get(entry[1], 0)]
            if effect := Patch(key, new, patch.removed + replaced):
                results[key] = effect.applied_to(before)
        return results


read_upload: Callable[[bytes], Upload] = record_decoder(Upload, "an upload of an edge node")
read_spans: Callable[[bytes], tuple[object, Spans]] = record_decoder(
    tuple[msgspec.Raw, Spans], "an upload of an edge node"
)
