"""`Items`: what the code around a call is working on. It tells calls apart whose functions look alike.

An item can reach a function in ways that nobody can see: by a global, a context variable or a file. And a
result, such as a key, can be used for an item that the function never gets. But the item is in the variable
of a loop, or in an argument. So a record keeps marks of those. A replay compares two kinds of them:

- The *binding* ones: those of the loops whose item the function does not show.
- The *telling* ones: those in which two equal calls of one attempt differ.

The others say nothing about the call, and may differ in each attempt.
"""

from __future__ import annotations

import hashlib
import os
import tempfile
from collections import deque
from collections.abc import Callable, Container, Hashable, Iterable, Iterator, Mapping, Set
from contextlib import contextmanager, suppress
from dataclasses import is_dataclass
from datetime import datetime, timedelta
from itertools import count, islice
from pathlib import PurePath
from types import NoneType, SimpleNamespace
from typing import Any, NamedTuple, TypeAlias, cast
from zlib import crc32

import msgspec

from .attributes import attributes_of
from .fields import ADDRESS, fields_of, given_fields, is_fixed, kept_by, primary_key
from .frames import Variable

__all__ = ["ItemMarks", "Items", "Repeats", "items_of", "texts_in", "variable_at"]

ItemMarks: TypeAlias = dict[str, bytes]
"""What a record keeps of `Items`."""
_Field: TypeAlias = tuple[int, str]
"""The `id` of an object, and a path within it."""

_DEPTH = 3
_MAX_VALUES = 32
"""How many values are looked at in one variable."""
_MAX_FIELDS = 512
"""Among how many fields of a wide row its `id` is looked for, and those that the code reads."""
_MAX_PLACES = 64
"""How many marks a record keeps."""
_MAX_CALLS = 1024
"""How many different calls are remembered, to see whether one is repeated."""
_MAX_TEXT = 512
"""How much of each end of a text counts."""
_MARK_BYTES = 2
"""Few, so that nobody can tell a secret from its mark."""
_ROWS = {"Record", "Row", "RowMapping", "mappingproxy"}
"""What the drivers of databases call their rows. Other sequences and mappings may be lazy."""
_NO_NAMES = NoneType, bool, float, datetime, timedelta, Set
"""Such values do not say which item it is."""


class Items(NamedTuple):
    """Digests of the plain values in some variables. A place names a variable, and a path within it."""

    digests: Mapping[str, bytes] = {}
    telling: tuple[str, ...] = ()
    """The places in which this call is the first to differ from an equal one."""
    binding: Container[str] = ()
    """The places that must be as they were, even if the call was never repeated."""

    def marked(self) -> ItemMarks | None:
        """Return what the record of the call keeps."""
        return {place: digest[:_MARK_BYTES] for place, digest in self.digests.items()} or None

    def differing(self, recorded: ItemMarks | None) -> list[str]:
        """Return the places that held other values when a record was made.

        What only one of them has says nothing: a deployment may have renamed a variable, or added a field.
        """
        return [
            place
            for place, mark in (recorded or {}).items()
            if place in self.digests and not self.digests[place].startswith(mark)
        ]


class Repeats:
    """The equal calls of one attempt."""

    def __init__(self) -> None:
        self._constant: dict[Hashable, dict[str, bytes]] = {}
        """For each recent call, the digests that it has had each time."""
        self._doubts: dict[Hashable, dict[str, bytes]] = {}
        self.changed: dict[_Field, object] = {}
        """What functions have changed, with its object. A replay skips them, so it does not count."""

    @contextmanager
    def watching(self, variables: Iterable[Variable], skipped: Container[int]) -> Iterator[None]:
        """Note what a function changes in some variables."""
        before = [(each, _values_of(each, skipped)) for each in variables if not is_fixed(each.value)]
        try:
            yield
        finally:
            for each, values in before:
                changes = _values_of(each, skipped).items() - values.items()
                self.changed |= {(id(each.value), path): each.value for path, _ in changes}

    def note(self, call: Hashable, items: Items, expected: Callable[[], Items]) -> tuple[str, ...]:
        """Note a call; return the places in which it is the first to differ from an equal one.

        The first call is compared with the one that is `expected`, since the node may die before that.
        """
        before = self._constant.pop(call, None)
        before = {**items.digests, **expected().digests} if before is None else before
        self._constant[call] = {
            at: each for at, each in before.items() if items.digests.get(at, each) == each
        }
        if len(self._constant) > _MAX_CALLS:
            del self._constant[next(iter(self._constant))]
        return tuple(at for at in before if at not in self._constant[call])

    def doubt(self, call: Hashable, items: Items, places: Iterable[str]) -> None:
        """Note that a call has got a record although they differ in some places."""
        if digests := {place: items.digests[place] for place in places}:
            self._doubts[call] = digests

    def mistaken(self, call: Hashable, items: Items) -> list[str]:
        """Return the places which show that an earlier, equal call has got the record of another item."""
        doubts = self._doubts.get(call, {})
        return [place for place, digest in doubts.items() if items.digests.get(place, digest) != digest]


def variable_at(place: str) -> str:
    """Return the name of the variable that a place is in."""
    return place.partition(" ")[0]


def items_of(
    variables: Iterable[Variable], skipped: Container[int], changed: Container[_Field] = ()
) -> Items:
    """Return the items in some variables, without the objects within them whose `id` is `skipped`."""
    digests = (each for variable in variables for each in _digests_of(variable, skipped, changed))
    return Items(dict(islice(digests, _MAX_PLACES)))


def texts_in(value: object) -> set[object]:
    """Return the plain values in a value, such as its id."""
    values = islice(_plain_values(value, ()), _MAX_VALUES)
    return {each for _, each in values if each and isinstance(each, str | bytes)}


def _values_of(variable: Variable, skipped: Container[int]) -> dict[str, str | bytes | type | None]:
    """Return the first values in a variable by their paths, and those of the fields that matter most."""
    values = dict(islice(_plain_values(variable.value, skipped), _MAX_VALUES))
    for name, each in _members_of(variable.value, _MAX_FIELDS) if len(values) == _MAX_VALUES else ():
        if str(name) in {"id", *variable.fields}:
            values.update(islice(_plain_values(each, skipped, f".{name}"), _MAX_VALUES))
    return values


def _paths_that_count(variable: Variable, values: Mapping[str, object]) -> Iterable[str]:
    """Return that of an item's `id`; or else those of the `fields` that the code reads; or else all."""
    fields = variable.fields
    if values.get(".id") and not _is_row(type(variable.value)):  # The rows of a join share theirs.
        return "", ".id"
    read = {f".{name}" for name in fields}
    if read <= values.keys() and any(map(values.get, read)):  # Otherwise a method or a property may read any.
        return [path for path in values if not path or path.split(".")[1] in fields]
    return values


def _digests_of(
    variable: Variable, skipped: Container[int], changed: Container[_Field]
) -> Iterator[tuple[str, bytes]]:
    values = _values_of(variable, skipped)
    values = {path: each for path, each in values.items() if (id(variable.value), path) not in changed}
    for path in _paths_that_count(variable, values):
        value = values.get(path)
        if value is not None and value not in {dict, list, tuple}:  # A stored tuple may come back as a list.
            text = value.__name__ if isinstance(value, type) else value
            digest = hashlib.blake2b(ascii((text[:_MAX_TEXT], text[-_MAX_TEXT:])).encode(), digest_size=16)
            yield f"{variable.name} {crc32(ascii((variable.function, path)).encode()):x}", digest.digest()


def _plain_values(
    value: Any, skipped: Container[int], path: str = ""
) -> Iterator[tuple[str, str | bytes | type | None]]:
    """Yield the text of a value; or else its class, and then what it holds. Each comes with its path."""
    kind: type = type(value)
    with suppress(Exception):  # The program's own methods.
        if issubclass(kind, _NO_NAMES):
            yield path, None
        elif issubclass(kind, bytes):
            yield path, value
        elif issubclass(kind, str | PurePath):
            yield path, _without_temporary_folder(str(value))
        elif key := primary_key(value):
            yield from ((path, kind), (f"{path}.pk", key))  # A replay may skip what has saved the row.
        elif not (members := _members_of(value)):
            yield path, text if is_fixed(value) and not ADDRESS.search(text := str(value)) else None
        else:
            yield path, kind
            for name, each in members if path.count(".") < _DEPTH else ():
                if id(each) not in skipped or is_fixed(each):
                    yield from _plain_values(each, skipped, f"{path}.{name}")


def _without_temporary_folder(text: str) -> str:
    """Return the name of a temporary file within its folder, of which each attempt has its own."""
    if tempfile.tempdir is None or not text.startswith(root := f"{tempfile.tempdir}{os.sep}"):
        return text
    return text.removeprefix(root).partition(os.sep)[2]


def _is_row(kind: type) -> bool:
    return issubclass(kind, tuple) or (kind.__name__ in _ROWS and hasattr(kind, "__len__"))


def _members_of(value: Any, most: int = _MAX_VALUES) -> list[tuple[object, object]]:
    """Return the first few items of a collection, or the attributes that an object was given and keeps."""
    kind: type = type(value)
    if issubclass(kind, dict):
        return [(key, each) for key, each in islice(dict.items(value), most) if type(key) in {str, int}]
    if kind in {list, deque} or _is_row(kind):
        if issubclass(kind, Mapping):
            return _members_of(dict(islice(value.items(), most)), most)
        names = getattr(value, "_fields", None) or (value.keys() if hasattr(kind, "keys") else count())
        return [*islice(zip(names, value, strict=False), most)]
    if kind is SimpleNamespace or issubclass(kind, msgspec.Struct):
        return [*fields_of(value).items()]
    kept = {} if is_fixed(value) and not is_dataclass(kind) else kept_by(value)
    given = given_fields(value).keys() | attributes_of(cast("type", kind)).copied
    return [(name, each) for name, each in kept.items() if name in given]
