"""`ReplicaChange`, the unit of replication, and the in-memory states that apply changes. No I/O."""

from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import NamedTuple

import msgspec

from coterie._core.codec.records import record_decoder
from coterie.errors import CorruptData, TooLarge

from ...crdt import CrdtEntries, Delta, Dot, VersionVector
from ...crdt.dots import Positive
from ...crdt.entries import CrdtDraft
from ...crdt.updates import amounts, apply_update, redo, totals_in
from .patches import Patch
from .table import PagedTable

MAX_DELTA_BYTES = 512 * 1024
_BATCH_BYTES = 256 * 1024
"""The size at which a batch of changes is full. One more maximal change still fits a Log record."""
NO_DOT: Dot = (1, 1)
"""The placeholder id of an *intent*: an update that another writer will apply under its own id."""

Numbers = dict[Positive, Positive]
"""A version vector in a record or a message."""
type Mutator = Callable[[CrdtEntries, Dot], tuple[Delta | None, CrdtEntries]]
"""Given the entries of a key and a new dot, returns the delta, if there is one, and the new entries."""

_read_patches = record_decoder(list[Patch], "the patches of an edge node")


class Effect(NamedTuple):
    """The effect of a change on a replica: the update ids to mark as seen, and a function for each key."""

    dots: Sequence[Dot]
    keys: Mapping[str, Callable[[CrdtEntries], CrdtEntries]]


def patch_effect(dots: Iterable[Dot], patches: Iterable[Patch]) -> Effect:
    """Return an `Effect` that applies `patches` to their keys, and marks `dots` as seen."""
    return Effect(list(dots), {patch.key: patch.applied_to for patch in patches})


class ReplicaChange(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True, gc=False):
    """One update of one key, as it is stored and sent."""

    key: str
    """The changed key. If empty, `delta` holds patches of several keys, such as an edge's download."""
    dot: tuple[Positive, Positive]
    delta: bytes
    added: tuple[int, ...] = ()
    """The increment that the update adds to each counter that it changes."""

    @classmethod
    def of(cls, key: str, before: CrdtEntries, delta: Delta) -> ReplicaChange:
        """Encode a delta of `key`, whose previous entries are `before`. Raises `TooLarge`."""
        encoded = delta.encode()
        if len(encoded) > MAX_DELTA_BYTES:
            raise TooLarge(
                f"an update of {key!r} takes {len(encoded):,} bytes, and the limit is {MAX_DELTA_BYTES:,}",
                hint="split it into several updates, or store large values elsewhere and keep a reference",
            )
        return cls(key, delta.dot, encoded, amounts(before, delta))

    @property
    def size(self) -> int:
        """An upper bound on the encoded size of this change, in bytes."""
        return 4 * len(self.key) + len(self.delta) + 10 * len(self.added) + 32

    def decoded(self) -> Delta:
        """Decode and validate this change's delta. Raises `CorruptData`."""
        delta = Delta.decode(self.dot, self.delta)
        if len(self.added) != sum(1 for _ in totals_in(delta)):
            raise CorruptData(f"a change of {self.key!r} does not say what it adds to each counter")
        return delta

    def as_mutator(self, seen: VersionVector, former: Mapping[Dot, Dot] | None = None) -> Mutator:
        """Return a function that redoes this update under a new id, at a replica whose version is `seen`.

        `former` maps the new dot of each update that was already redone to its original dot.
        """

        def mutate(entries: CrdtEntries, dot: Dot) -> tuple[Delta | None, CrdtEntries]:
            draft = CrdtDraft(entries, dot)
            redo(self.decoded(), self.added, draft, seen, former or {})
            return draft.finish()

        return mutate


def batch_of(changes: Iterable[ReplicaChange]) -> list[ReplicaChange]:
    """Return the first changes that fit into one record or message."""
    batch = list[ReplicaChange]()
    size = 0
    for change in changes:
        batch.append(change)
        size += change.size
        if size >= _BATCH_BYTES:
            break
    return batch


class ReplicaState:
    """A table of keys, and the version vector of the changes that were applied to it."""

    def __init__(self, *, checks_causality: bool = True) -> None:
        self.checks_causality: bool = checks_causality
        """Whether a change is applied only after the changes that it replaces.

        False on an edge node, whose version vector omits the writers of downloaded entries.
        """
        self.table: PagedTable = PagedTable()
        self.seen: VersionVector = VersionVector()

    def get(self, key: str) -> CrdtEntries:
        """Return the entries of a key."""
        return self.table.entries(key)

    def snapshot(self) -> PagedTable:
        """Return a copy of the current table."""
        return self.table.copy()

    def apply(self, change: ReplicaChange) -> Effect | None:
        """Apply a change. Return None for a duplicate or an out-of-order change. Raises `CorruptData`."""
        if change.dot != self.seen.next(change.dot[0]):
            return None
        if not change.key:
            return self.apply_effect(patch_effect([change.dot], _read_patches(change.delta)))
        delta = change.decoded()
        if self.checks_causality and not delta.ready(self.seen):
            return None
        return self.apply_effect(
            Effect([change.dot], {change.key: partial(apply_update, delta, change.added)})
        )

    def apply_effect(self, effect: Effect) -> Effect:
        """Apply `effect` to the table and the version vector, and return it."""
        for key, change in effect.keys.items():
            self._set(key, change(self.get(key)))
        for dot in effect.dots:
            self.seen.add(dot)
        return effect

    def _set(self, key: str, entries: CrdtEntries) -> None:
        self.table.set(key, entries)


class Overlay(ReplicaState):
    """An overlay of pending changes on a base state. A change leaves the overlay once the base has it."""

    def __init__(self, base: ReplicaState) -> None:
        super().__init__(checks_causality=base.checks_causality)
        self.seen: VersionVector = base.seen.copy()
        self.changes: dict[Dot, ReplicaChange] = {}
        """The pending changes that the base state lacks, in causal order."""
        self.size: int = 0
        """The total size of the pending changes, in bytes."""
        self.ahead: VersionVector = VersionVector()
        """The highest update number of each writer among the pending changes."""
        self._base = base
        self._entries: dict[str, CrdtEntries] = {}
        self._counts = Counter[str]()
        """The number of pending changes of each key."""

    def get(self, key: str) -> CrdtEntries:
        return self._entries[key] if key in self._entries else self._base.get(key)

    def snapshot(self) -> PagedTable:
        table = self._base.snapshot()
        for key, entries in self._entries.items():
            table.set(key, entries)
        return table

    def apply(self, change: ReplicaChange) -> Effect | None:
        effect = super().apply(change)
        if effect is not None:
            self._add_pending(change, effect.keys)
        return effect

    def write(self, key: str, mutate: Mutator, writer: int) -> tuple[CrdtEntries, ReplicaChange | None]:
        """Update a key as `writer`. Return the new entries, and the change unless nothing changed."""
        before = self.get(key)
        delta, entries = mutate(before, self.seen.next(writer))
        if delta is None:
            return entries, None
        change = ReplicaChange.of(key, before, delta)
        self._add_pending(change, (key,))
        self._set(key, entries)
        self.seen.add(change.dot)
        return entries, change

    def follow(self, effect: Effect) -> bool:
        """Update this overlay after its base has applied `effect`. Return False if it was pending here."""
        change = self.changes.pop(effect.dots[0], None) if effect.dots else None
        if change is not None:
            writer, number = change.dot
            self.size -= change.size
            if self.ahead[writer] == number:
                del self.ahead[writer]
            self._counts.subtract(effect.keys.keys())
            for key in effect.keys:
                if not self._counts[key]:
                    del self._counts[key]
                    del self._entries[key]
            return False
        # The effect is concurrent with the pending changes, so it commutes with them.
        overlaid = {key: update for key, update in effect.keys.items() if key in self._entries}
        self.apply_effect(Effect(effect.dots, overlaid))
        return True

    def _add_pending(self, change: ReplicaChange, keys: Iterable[str]) -> None:
        self.changes[change.dot] = change
        self.size += change.size
        self.ahead.add(change.dot)
        for key in keys:
            self._counts[key] += 1

    def _set(self, key: str, entries: CrdtEntries) -> None:
        self._entries[key] = entries
