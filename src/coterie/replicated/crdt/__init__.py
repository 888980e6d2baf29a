"""Conflict-free replicated data types (CRDTs): the values of eventual, causal and large maps.

The state of a key is a set of entries. Each entry has a path, which says where it belongs within the value,
and a dot, which identifies the update that wrote it. All types share this representation and a single merge
function, so a node can merge a key without knowing its declared type. Nothing here does I/O.

Start with `entries`, which has the state and the merge, and then `kinds`, which binds a declared type to
entries. The types themselves are in `counters`, `registers` and `sets`. An update edits a `CrdtDraft`, which
yields a `Delta` that the other replicas apply.
"""

from .counters import PNCounter
from .dots import Dot, VersionVector
from .entries import EMPTY, CrdtEntries, Delta, pack, unpack
from .kinds import Kind, Mergeable, Record, kind_of
from .registers import Flag, MultiValue, Register
from .sets import AddWinsSet, RemoveWinsSet
from .untyped import (
    collect,
    conflicts,
    delete,
    is_absent,
    leaves_garbage,
    may_have_garbage,
    render,
)

__all__ = [
    "EMPTY",
    "AddWinsSet",
    "CrdtEntries",
    "Delta",
    "Dot",
    "Flag",
    "Kind",
    "Mergeable",
    "MultiValue",
    "PNCounter",
    "Record",
    "Register",
    "RemoveWinsSet",
    "VersionVector",
    "collect",
    "conflicts",
    "delete",
    "is_absent",
    "kind_of",
    "leaves_garbage",
    "may_have_garbage",
    "pack",
    "render",
    "unpack",
]
