"""Conflict-free replicated data types: the values of eventual and causal maps. Nothing here does I/O."""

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
