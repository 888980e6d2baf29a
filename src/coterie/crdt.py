"""The values of eventual and causal maps: types whose concurrent changes merge without coordination."""

from .state.crdt import AddWinsSet, Flag, Mergeable, MultiValue, PNCounter, Record, Register, RemoveWinsSet

__all__ = [
    "AddWinsSet",
    "Flag",
    "Mergeable",
    "MultiValue",
    "PNCounter",
    "Record",
    "Register",
    "RemoveWinsSet",
]
