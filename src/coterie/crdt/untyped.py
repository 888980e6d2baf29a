"""What a node can do with the entries of a key without knowing the declared type."""

from __future__ import annotations

from collections.abc import Container, Iterator
from typing import Any

import msgspec

from . import paths
from .counters import Counter
from .dots import Dot, VersionVector
from .entries import Delta, Draft, Entries
from .kinds import Kind, Mergeable
from .registers import STAMP_BYTES, Flag, MultiValue, Register
from .sets import TOMBSTONE, AddWinsSet, RemoveWinsSet

__all__ = ["collect", "conflicts", "delete", "is_absent", "render"]

_TYPES: dict[bytes, type[Mergeable]] = {
    cls._tag: cls for cls in (AddWinsSet, Counter, Flag, MultiValue, Register, RemoveWinsSet)
}


def _values(source: Entries | Draft) -> Iterator[Mergeable]:
    """Yield the value of each field that has entries. Skip types that only a later version knows."""
    for head in (source.entries if isinstance(source, Draft) else source).heads():
        if cls := _TYPES.get(head[-1:]):
            yield Kind(cls, head[:-1]).view(source)


def delete(entries: Entries, dot: Dot) -> tuple[Delta | None, Entries]:
    """Remove what this replica has seen of a key. Concurrent updates survive."""
    draft = Draft(entries, dot)
    for value in _values(draft):
        if isinstance(value, Counter):
            value.reset()
        else:
            draft.drop(entry for entry in value._own() if entry[3] != TOMBSTONE)
    return draft.finish()


def is_absent(entries: Entries) -> bool:
    """Return whether a key has nothing but tombstones."""
    for value in _values(entries):
        if value._totals() if isinstance(value, Counter) else not isinstance(value, RemoveWinsSet) or value:
            return False
    return True


def conflicts(entries: Entries) -> int:
    """Return how many registers of a key hold different concurrent values."""
    starts = {paths.REGISTER: STAMP_BYTES, paths.MULTI_VALUE: 0}
    return sum(
        len({entry[3][starts[head[-1:]] :] for entry in entries.at(head)}) > 1
        for head in entries.heads()
        if head[-1:] in starts
    )


def render(entries: Entries) -> Any:
    """Return the value of a key as JSON data. Nested fields have names such as `stats.likes`."""
    fields = {".".join(paths.names(value._kind.path)): value._plain() for value in _values(entries)}
    return msgspec.to_builtins(fields if any(fields) else fields.get(""), str_keys=True, enc_hook=repr)


def collect(
    entries: Entries, dot: Dot, stable: VersionVector, ended: Container[int] = ()
) -> tuple[Delta | None, Entries]:
    """Remove tombstones that are no longer needed, and fold the counter totals of `ended` writers.

    A dot is `stable` if every replica has seen it and every update concurrent with it has arrived here
    (Baquero et al., "Pure operation-based replicated data types", 2017). The value does not change.
    """
    draft = Draft(entries, dot)
    for value in _values(draft):
        if isinstance(value, Counter):
            value._fold(stable, ended)
            draft.drop(entry for entry in value._spent() if stable.covers(entry[1:3]))
        elif isinstance(value, RemoveWinsSet):
            tombstones = [entry for entry in value._own() if entry[3] == TOMBSTONE]
            recent = {entry[0] for entry in tombstones if not stable.covers(entry[1:3])}
            for path in sorted({entry[0] for entry in tombstones} - recent):
                draft.put(path, None)  # This also removes the additions that lost against the tombstone.
    return draft.finish()
