"""What a node can do with the entries of a key without knowing the declared type."""

from __future__ import annotations

from collections.abc import Container, Iterator
from typing import Any

import msgspec

from ...errors import CorruptData
from . import paths
from .counters import Counter
from .dots import Dot, VersionVector
from .entries import Delta, Draft, Entries
from .kinds import Kind, Mergeable
from .paths import STAMP_BYTES, TOMBSTONE
from .registers import Flag, MultiValue, Register
from .sets import AddWinsSet, RemoveWinsSet

__all__ = [
    "collect",
    "conflicts",
    "delete",
    "is_absent",
    "leaves_garbage",
    "may_have_garbage",
    "meets_collected",
    "render",
]

_TYPES: dict[bytes, type[Mergeable]] = {
    cls._tag: cls for cls in (AddWinsSet, Counter, Flag, MultiValue, Register, RemoveWinsSet)
}
_MAX_COLLECTED_BYTES = 64 * 1024
_WITHOUT_TOMBSTONES = {paths.ADD_WINS, paths.FLAG, paths.MULTI_VALUE, paths.REGISTER}


def _values(source: Entries | Draft) -> Iterator[Mergeable]:
    """Yield the value of each field that has entries. Skip unknown types."""
    for head in (source.entries if isinstance(source, Draft) else source).heads():
        cls = _TYPES.get(head[-1:])
        if cls is not None:
            yield Kind(cls, head[:-1]).view(source)


def delete(entries: Entries, dot: Dot) -> tuple[Delta | None, Entries]:
    """Remove what this replica has seen of a key. Concurrent updates survive."""
    draft = Draft(entries, dot)
    for value in _values(draft):
        if isinstance(value, Counter):
            value.reset()
        else:
            draft.clear(value._kind.path)
    return draft.finish()


def is_absent(entries: Entries) -> bool:
    """Return whether a key has nothing but tombstones."""
    for head in entries.heads():
        if head[-1:] in _WITHOUT_TOMBSTONES or (head[-1:] == paths.COUNTER and entries.at(head)):
            return False
    return not any(value._totals() if isinstance(value, Counter) else value for value in _values(entries))


def conflicts(entries: Entries) -> int:
    """Return how many fields of a key hold different concurrent values."""
    found = 0
    for value in _values(entries) if len(entries) > 1 else ():
        if isinstance(value, Register | MultiValue):
            start = STAMP_BYTES if isinstance(value, Register) else 0
            found += len({entry[3][start:] for entry in value._own()}) > 1
    return found


def render(entries: Entries) -> Any:
    """Return the value of a key as JSON data. Nested fields have names such as `stats.likes`."""
    fields = {}
    for value in _values(entries):
        name = ".".join(paths.names(value._kind.path))
        try:
            fields[name] = msgspec.to_builtins(value._plain(), str_keys=True, enc_hook=repr)
        except (CorruptData, TypeError):
            fields[name] = f"<a {value._kind.name} that JSON cannot show>"
    return fields if any(fields) else fields.get("")


def leaves_garbage(kind: Kind[Any]) -> bool:
    """Return whether values of a type ever need `collect`."""
    return (
        any(map(leaves_garbage, kind.fields.values()))
        if kind.fields
        else kind.cls._tag not in _WITHOUT_TOMBSTONES
    )


def may_have_garbage(entries: Entries, ended: Container[int]) -> bool:
    """Return False for most keys in which `collect` would find nothing. It is much cheaper."""
    for head in entries.heads():
        if head.endswith(paths.COUNTER):
            own = entries.under(head)
            pending = any(entry[0] not in {head, head + paths.FOLDED} for entry in own)
            if pending or sum(entry[1] in ended for entry in own) > 1:
                return True
        elif head.endswith(paths.REMOVE_WINS) and any(entry[3] == TOMBSTONE for entry in entries.under(head)):
            return True
    return False


def meets_collected(ours: Entries, we_saw: VersionVector, theirs: Entries, they_saw: VersionVector) -> bool:
    """Return whether our unsent writes to a key may depend on something that the other side has collected."""
    for value in _values(ours):
        kind, unsent = value._kind, [entry for entry in value._own() if not they_saw.covers(entry[1:3])]
        other = kind.view(theirs)
        if isinstance(other, Counter):
            harmful = any(other._miscounts(entry, we_saw, they_saw) for entry in unsent)
        else:
            harmful = isinstance(other, RemoveWinsSet) and any(
                content != TOMBSTONE and not theirs.at(path) for path, _, _, content in unsent
            )
        if harmful:
            return True
    return False


def collect(
    entries: Entries,
    dot: Dot,
    stable: VersionVector,
    ended: Container[int] = (),
    *,
    only_resets: bool = False,
) -> tuple[Delta | None, Entries]:
    """Remove tombstones that nobody needs, and fold the counter totals of `ended` writers.

    A dot is `stable` if every replica has seen it and every update concurrent with it has arrived here
    (Baquero et al., "Pure operation-based replicated data types", 2017). The value does not change.
    One call does a bounded amount, so repeat it until it returns no delta. With `only_resets`, it removes
    only the tombstones of counters.
    """
    draft, room = Draft(entries, dot), _MAX_COLLECTED_BYTES
    for value in _values(draft):
        if isinstance(value, Counter):
            if not only_resets:
                value._fold(stable, ended)
            draft.drop(entry for entry in value._spent() if stable.covers(entry[1:3]))
        elif isinstance(value, RemoveWinsSet) and not only_resets:
            tombstones = [entry for entry in value._own() if entry[3] == TOMBSTONE]
            recent = {entry[0] for entry in tombstones if not stable.covers(entry[1:3])}
            for path in sorted({entry[0] for entry in tombstones} - recent):
                if room <= 0:
                    break
                room -= len(path) + 16 * len(entries.at(path))
                draft.put(path, None)  # This also removes the additions that lost against the tombstone.
    return draft.finish()
