"""`Items`: what the code around a call is working on. It tells calls apart whose functions look alike.

An item can reach a function in ways that nobody can see: by a global, a context variable or a file. But on
its way it is in the variable of a loop, or in an argument. So a record keeps marks of those. Most say nothing
about the call, and may differ in each attempt. Those count in which two equal calls of one attempt differ.
"""

from __future__ import annotations

import hashlib
import os
import tempfile
from collections import deque
from collections.abc import Callable, Container, Hashable, Iterable, Iterator, Mapping, Set
from contextlib import suppress
from dataclasses import is_dataclass
from datetime import datetime, timedelta
from itertools import islice
from pathlib import PurePath
from types import NoneType, SimpleNamespace
from typing import Any, NamedTuple, TypeAlias
from zlib import crc32

import msgspec

from .fields import ADDRESS, fields_of, given_fields, is_fixed, kept_by, primary_key
from .loops import Variable

__all__ = ["ItemMarks", "Items", "Repeats", "items_of", "texts_in", "variable_at"]

ItemMarks: TypeAlias = dict[str, bytes]
"""What a record keeps of `Items`."""

_DEPTH = 3
_MAX_VALUES = 32
"""How many values are looked at in one variable."""
_MAX_PLACES = 64
"""How many marks a record keeps."""
_MAX_CALLS = 1024
"""How many different calls are remembered, to see whether one is repeated."""
_MAX_TEXT = 512
"""How much of each end of a text counts."""
_MARK_BYTES = 2
"""Few, so that nobody can tell a secret from its mark."""
_ROWS = {"Record", "Row"}
"""What the drivers of databases call their tuples."""
_NO_NAMES = NoneType, bool, float, datetime, timedelta, Set
"""Such values do not say which item it is."""


class Items(NamedTuple):
    """Digests of the plain values in some variables. A place names a variable, and a path within it."""

    digests: Mapping[str, bytes] = {}
    telling: tuple[str, ...] = ()
    """The places in which this call is the first to differ from an equal one."""

    def marked(self, mark: Callable[[bytes], bytes]) -> ItemMarks | None:
        """Return what the record of the call keeps."""
        return {place: mark(digest)[:_MARK_BYTES] for place, digest in self.digests.items()} or None

    def differing(self, recorded: ItemMarks | None, marks: Callable[[bytes], list[bytes]]) -> list[str]:
        """Return the places that held other values when a record was made.

        What only one of them has says nothing: a deployment may have renamed a variable, or added a field.
        """
        return [
            place
            for place, mark in (recorded or {}).items()
            if place in self.digests and not any(each.startswith(mark) for each in marks(self.digests[place]))
        ]


class Repeats:
    """The equal calls of one attempt."""

    def __init__(self) -> None:
        self._constant: dict[Hashable, dict[str, bytes]] = {}
        """For each recent call, the digests that it has had each time."""
        self._doubts: dict[Hashable, dict[str, bytes]] = {}

    def note(self, call: Hashable, items: Items) -> tuple[str, ...]:
        """Note a call; return the places in which it is the first to differ from an equal one."""
        before = self._constant.pop(call, items.digests)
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


def items_of(variables: Iterable[Variable], skipped: Container[int] = ()) -> Items:
    """Return the items in some variables, without the objects within them whose `id` is `skipped`."""
    return Items(dict(islice((each for one in variables for each in _digests_of(one, skipped)), _MAX_PLACES)))


def texts_in(value: object) -> set[object]:
    """Return the plain values in a value, such as its id."""
    values = islice(_plain_values(value, ()), _MAX_VALUES)
    return {each for _, each in values if isinstance(each, str | bytes)}


def _digests_of(variable: Variable, skipped: Container[int]) -> Iterator[tuple[str, bytes]]:
    values = dict(islice(_plain_values(variable.value, skipped), _MAX_VALUES))
    for path in ("", ".id") if values.get(".id") else values:
        if (value := values[path]) is not None:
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


def _members_of(value: Any) -> list[tuple[object, object]]:
    """Return the first few items of a collection, or the attributes that an object was given and keeps."""
    kind: type = type(value)
    if issubclass(kind, dict):
        return [
            (key, each) for key, each in islice(dict.items(value), _MAX_VALUES) if type(key) in {str, int}
        ]
    is_row = kind.__name__ in _ROWS and hasattr(kind, "__len__")
    if kind in {list, deque} or issubclass(kind, tuple) or is_row:  # Other sequences may be lazy.
        return [*enumerate(islice(value, _MAX_VALUES))]
    if kind is SimpleNamespace or issubclass(kind, msgspec.Struct):
        return [*fields_of(value).items()]
    kept = {} if is_fixed(value) and not is_dataclass(kind) else kept_by(value)
    return [(name, each) for name, each in given_fields(value).items() if name in kept]
