"""Changes of keys, and the states that they are applied to. No I/O."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import NamedTuple, TypeAlias

import msgspec

from coterie._core.codec.records import record_decoder
from coterie.errors import CorruptData, TooLarge

from ..crdt import CrdtEntries, Delta, Dot, VersionVector
from ..crdt.dots import Positive
from ..crdt.entries import CrdtDraft
from ..crdt.updates import amounts, apply_update, redo, totals_in
from .patches import Patch
from .table import PagedTable

__all__ = [
    "NO_DOT",
    "Effect",
    "Layer",
    "Mutator",
    "Numbers",
    "ReplicaChange",
    "ReplicaState",
    "batch_of",
    "patching",
]

MAX_DELTA_BYTES = 512 * 1024
_BATCH_BYTES = 256 * 1024
"""With one more change of the greatest size, a batch still fits into a record of the Log."""
NO_DOT: Dot = (1, 1)
"""The dot of an *intent*: an update that somebody else will make under a dot of their own."""

Numbers: TypeAlias = dict[Positive, Positive]
"""A version vector in a record or a message."""
Mutator: TypeAlias = Callable[[CrdtEntries, Dot], tuple[Delta | None, CrdtEntries]]
"""Given the entries of a key and a new dot, returns the delta, if there is one, and the new entries."""

_read_patches = record_decoder(list[Patch], "the patches of an edge node")


class Effect(NamedTuple):
    """What something does to each key, and the dots that it stands for."""

    dots: Sequence[Dot]
    keys: Mapping[str, Callable[[CrdtEntries], CrdtEntries]]


def patching(dots: Iterable[Dot], patches: Iterable[Patch]) -> Effect:
    """Return the effect of patches."""
    return Effect(list(dots), {patch.key: patch.applied_to for patch in patches})


class ReplicaChange(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True, gc=False):
    """One update of one key, as it is stored and sent."""

    key: str
    """If it is empty, `delta` holds patches. An edge node records its downloads so."""
    dot: tuple[Positive, Positive]
    delta: bytes
    added: tuple[int, ...] = ()
    """What it adds to each counter."""

    @classmethod
    def of(cls, key: str, before: CrdtEntries, delta: Delta) -> ReplicaChange:
        """Return the change that a delta makes. Raises `TooLarge`."""
        if len(encoded := delta.encode()) > MAX_DELTA_BYTES:
            raise TooLarge(
                f"an update of {key!r} takes {len(encoded):,} bytes, and the limit is {MAX_DELTA_BYTES:,}",
                hint="split it into several updates, or store large values elsewhere and keep a reference",
            )
        return cls(key, delta.dot, encoded, amounts(before, delta))

    @property
    def size(self) -> int:
        """At most how many bytes it takes in a record."""
        return 4 * len(self.key) + len(self.delta) + 10 * len(self.added) + 32

    def decoded(self) -> Delta:
        """Return its delta. Raises `CorruptData`."""
        delta = Delta.decode(self.dot, self.delta)
        if len(self.added) != sum(1 for _ in totals_in(delta)):
            raise CorruptData(f"a change of {self.key!r} does not say what it adds to each counter")
        return delta

    def again(self, seen: VersionVector, former: Mapping[Dot, Dot] | None = None) -> Mutator:
        """Return what makes the same update under another dot, in a state that has `seen` so much."""

        def mutate(entries: CrdtEntries, dot: Dot) -> tuple[Delta | None, CrdtEntries]:
            redo(self.decoded(), self.added, draft := CrdtDraft(entries, dot), seen, former or {})
            return draft.finish()

        return mutate


def batch_of(changes: Iterable[ReplicaChange]) -> list[ReplicaChange]:
    """Return the first changes that fit into one record or message."""
    batch, size = list[ReplicaChange](), 0
    for change in changes:
        batch.append(change)
        if (size := size + change.size) >= _BATCH_BYTES:
            break
    return batch


class ReplicaState:
    """Keys, and the version vector of the changes that have led to them."""

    def __init__(self, *, knows_causes: bool = True) -> None:
        self.knows_causes: bool = knows_causes
        """False on an edge node, whose version vector lacks the writers of the entries that it downloads."""
        self.table: PagedTable = PagedTable()
        self.seen: VersionVector = VersionVector()

    def get(self, key: str) -> CrdtEntries:
        """Return the entries of a key."""
        return self.table.entries(key)

    def snapshot(self) -> PagedTable:
        """Return the keys of this moment."""
        return self.table.copy()

    def apply(self, change: ReplicaChange) -> Effect | None:
        """Apply a change, unless it is a repeat or lacks a cause. Raises `CorruptData`."""
        if change.dot != self.seen.next(change.dot[0]):
            return None
        if not change.key:
            return self.carry_out(patching([change.dot], _read_patches(change.delta)))
        delta = change.decoded()
        if self.knows_causes and not delta.ready(self.seen):
            return None
        return self.carry_out(Effect([change.dot], {change.key: partial(apply_update, delta, change.added)}))

    def carry_out(self, effect: Effect) -> Effect:
        """Change keys and the version vector, and return `effect`."""
        for key, change in effect.keys.items():
            self._set(key, change(self.get(key)))
        for dot in effect.dots:
            self.seen.add(dot)
        return effect

    def _set(self, key: str, entries: CrdtEntries) -> None:
        self.table.set(key, entries)


class Layer(ReplicaState):
    """A state with further changes on top, which leave the layer when the state gets them itself."""

    def __init__(self, below: ReplicaState) -> None:
        super().__init__(knows_causes=below.knows_causes)
        self.seen: VersionVector = below.seen.copy()
        self.changes: dict[Dot, ReplicaChange] = {}
        """In causal order."""
        self.size: int = 0
        """The bytes of all its changes."""
        self.ahead: VersionVector = VersionVector()
        """The last dot of each writer among its changes."""
        self._below = below
        self._entries: dict[str, CrdtEntries] = {}
        self._counts = Counter[str]()
        """How many of its changes concern each key."""

    def get(self, key: str) -> CrdtEntries:
        return self._entries[key] if key in self._entries else self._below.get(key)

    def snapshot(self) -> PagedTable:
        table = self._below.snapshot()
        for key, entries in self._entries.items():
            table.set(key, entries)
        return table

    def apply(self, change: ReplicaChange) -> Effect | None:
        if (effect := super().apply(change)) is not None:
            self._keep(change, effect.keys)
        return effect

    def write(self, key: str, mutate: Mutator, writer: int) -> tuple[CrdtEntries, ReplicaChange | None]:
        """Update a key as `writer`. Return its entries, and the change if there is one."""
        delta, entries = mutate(before := self.get(key), self.seen.next(writer))
        if delta is None:
            return entries, None
        self._keep(change := ReplicaChange.of(key, before, delta), (key,))
        self._set(key, entries)
        self.seen.add(change.dot)
        return entries, change

    def follow(self, effect: Effect) -> bool:
        """Take note of what has happened to the state below. Return whether that is news to this layer."""
        if effect.dots and (change := self.changes.pop(dot := effect.dots[0], None)) is not None:
            self.size -= change.size
            if self.ahead[dot[0]] == dot[1]:
                del self.ahead[dot[0]]
            self._counts.subtract(effect.keys.keys())
            for key in (key for key in effect.keys if not self._counts[key]):
                del self._counts[key], self._entries[key]
            return False
        # It is concurrent with the changes of this layer, so their order does not matter.
        self.carry_out(Effect(effect.dots, {k: f for k, f in effect.keys.items() if k in self._entries}))
        return True

    def _keep(self, change: ReplicaChange, keys: Iterable[str]) -> None:
        self.changes[change.dot] = change
        self.size += change.size
        self.ahead.add(change.dot)
        for key in keys:
            self._counts[key] += 1

    def _set(self, key: str, entries: CrdtEntries) -> None:
        self._entries[key] = entries
