"""`Patch`: the difference between two states of a key, as edge nodes exchange it. No I/O."""

from collections.abc import Iterable

import msgspec

from ...crdt import CrdtEntries, tree
from ...crdt.dots import Natural, Positive

Entry = tuple[bytes, Positive, Positive, bytes]
type Spans = dict[Positive, tuple[Natural, Positive]]
"""For each writer, the range of update numbers `(after, last]` that a batch of patches covers.

An entry of those updates that no patch adds was replaced. This is a delta-interval (Almeida et al., 2018).
"""


class Patch(msgspec.Struct, frozen=True, array_like=True):
    """The difference between two states of a key. A removed entry is named by its path and its dot."""

    key: str
    added: list[Entry]
    removed: list[tuple[bytes, Positive, Positive]]

    @classmethod
    def between(cls, key: str, old: Iterable[Entry], new: Iterable[Entry]) -> Patch:
        """Return the patch that turns the entries `old` into `new`."""
        if isinstance(old, CrdtEntries) and isinstance(new, CrdtEntries):
            old, new = tree.difference(old.root, new.root)
        before = set(old)
        after = set(new)
        return cls(key, sorted(after - before), sorted(entry[:3] for entry in before - after))

    def __bool__(self) -> bool:
        return bool(self.added or self.removed)

    def applied_to(self, entries: CrdtEntries) -> CrdtEntries:
        """Return the entries after this patch, in a time that depends on the size of the patch."""
        root = entries.root
        added = {entry[:3]: entry for entry in self.added}
        removed = dict.fromkeys((*self.removed, *added))
        if len(entries) < 10 * len(removed):
            return CrdtEntries.of([*(each for each in entries if each[:3] not in removed), *added.values()])
        for identity in removed:
            root = tree.remove(root, identity)
        for entry in added.values():
            root = tree.insert(root, entry)
        return CrdtEntries(root)
