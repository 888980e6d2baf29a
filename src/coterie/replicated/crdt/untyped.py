"""Operations on a key's entries that need no declared type: deletion, display and garbage collection."""

from collections.abc import Container, Iterator
from typing import Any

import msgspec

from coterie.errors import CorruptData

from . import paths
from .counters import PNCounter, fold, spent_resets, totals
from .dots import Dot, VersionVector
from .entries import CrdtDraft, CrdtEntries, Delta
from .kinds import Kind, Mergeable
from .paths import STAMP_BYTES, TOMBSTONE
from .registers import Flag, MultiValue, Register
from .sets import AddWinsSet, RemoveWinsSet

_TYPES: dict[bytes, type[Mergeable]] = {
    paths.ADD_WINS: AddWinsSet,
    paths.COUNTER: PNCounter,
    paths.FLAG: Flag,
    paths.MULTI_VALUE: MultiValue,
    paths.REGISTER: Register,
    paths.REMOVE_WINS: RemoveWinsSet,
}
_MAX_COLLECTED_BYTES = 64 * 1024
_WITHOUT_TOMBSTONES = {paths.ADD_WINS, paths.FLAG, paths.MULTI_VALUE, paths.REGISTER}


def _kinds(entries: CrdtEntries) -> Iterator[Kind[Any]]:
    """Yield the kind of each field that has entries. Skip unknown types."""
    return (Kind(_TYPES[head[-1:]], head[:-1]) for head in entries.heads() if head[-1:] in _TYPES)


def delete(entries: CrdtEntries, dot: Dot) -> tuple[Delta | None, CrdtEntries]:
    """Remove what this replica has seen of a key. Concurrent updates survive."""
    draft = CrdtDraft(entries, dot)
    erase(draft)
    return draft.finish()


def erase(draft: CrdtDraft) -> None:
    """Delete a key's value and expiry time, as part of the update in `draft`."""
    for kind in _kinds(draft.entries):
        if kind.cls is PNCounter:
            kind.view(draft).reset()
        else:
            draft.clear(kind.path)
    draft.put(paths.DEADLINE, None)


def is_absent(entries: CrdtEntries) -> bool:
    """Return whether a key has nothing but tombstones."""
    for head in entries.heads():
        tag = head[-1:]
        if tag in _WITHOUT_TOMBSTONES or (tag == paths.COUNTER and totals(entries, head)):
            return False
        if tag == paths.REMOVE_WINS and Kind(_TYPES[tag], head[:-1]).view(entries):
            return False
    return True


def conflicts(entries: CrdtEntries) -> int:
    """Return how many fields of a key hold different concurrent values."""
    if len(entries) <= 1:
        return 0
    found = 0
    for head in entries.heads():
        if head.endswith((paths.REGISTER, paths.MULTI_VALUE)):
            start = STAMP_BYTES if head.endswith(paths.REGISTER) else 0
            values = {entry[3][start:] for entry in entries.under(head)}
            if len(values) > 1:
                found += 1
    return found


def render(entries: CrdtEntries) -> object:
    """Return the value of a key as JSON data. Nested fields have names such as `stats.likes`."""
    fields = {}
    for kind in _kinds(entries):
        name = ".".join(paths.names(kind.path))
        try:
            plain = kind.view(entries).__portable__()
            fields[name] = msgspec.to_builtins(plain, str_keys=True, enc_hook=repr)
        except CorruptData, TypeError:
            fields[name] = f"<a {kind.name} that JSON cannot show>"
    return fields if any(fields) else fields.get("")


def leaves_garbage(kind: Kind[Any]) -> bool:
    """Return whether values of a type can leave tombstones that need garbage collection."""
    if kind.fields:
        return any(map(leaves_garbage, kind.fields.values()))
    return kind.path[-1:] not in _WITHOUT_TOMBSTONES


def may_have_garbage(entries: CrdtEntries, ended: Container[int]) -> bool:
    """Return whether a key may need garbage collection. This is a cheap filter for `collect`."""
    for head in entries.heads():
        if head.endswith(paths.COUNTER):
            own = entries.under(head)
            pending = any(entry[0] not in {head, head + paths.FOLDED} for entry in own)
            if pending or sum(entry[1] in ended or entry[0] != head for entry in own) > 1:
                return True
        elif head.endswith(paths.REMOVE_WINS) and any(entry[3] == TOMBSTONE for entry in entries.under(head)):
            return True
    return False


def collect(
    entries: CrdtEntries, dot: Dot, stable: VersionVector, ended: Container[int] = ()
) -> tuple[Delta | None, CrdtEntries]:
    """Remove tombstones that nobody needs, and fold the counter totals of `ended` writers.

    A dot is `stable` if every replica has seen it and every update concurrent with it has arrived here
    (Baquero et al., "Pure operation-based replicated data types", 2017). The value does not change.
    One call does a bounded amount, so repeat it until it returns no delta.
    """
    draft = CrdtDraft(entries, dot)
    room = _MAX_COLLECTED_BYTES
    for head in entries.heads():
        if head.endswith(paths.COUNTER):
            fold(draft, head, stable, ended)
            draft.drop(entry for entry in spent_resets(draft.entries, head) if stable.covers(entry[1:3]))
        elif head.endswith(paths.REMOVE_WINS):
            tombstones = [entry for entry in entries.under(head) if entry[3] == TOMBSTONE]
            recent = {entry[0] for entry in tombstones if not stable.covers(entry[1:3])}
            for path in sorted({entry[0] for entry in tombstones} - recent):
                if room <= 0:
                    break
                room -= len(path) + 16 * len(entries.at(path))
                draft.put(path, None)  # This also removes the additions that lost against the tombstone.
    return draft.finish()
