"""Outlines: the plain values by which one object can be told from another, even if it cannot be encoded.

An item of work, such as a row of an ORM, must have another outline than the next one. A client should have
the same in each attempt, so little is looked at in what can be closed, or in private attributes.
"""

from __future__ import annotations

import inspect
import io
import os
import re
from collections.abc import Awaitable, Container, Iterable, Mapping, Sequence, Set
from contextlib import suppress
from functools import lru_cache
from itertools import islice
from types import MemberDescriptorType
from typing import Any, Final

from ...ports.codec.immutable import is_immutable

__all__ = ["OPAQUE", "Outliner", "fields_of", "is_fixed", "made_with", "primary_key"]

OPAQUE: Final = "an object that shows nothing"

_MAX_DEPTH = 12
_MAX_ITEMS = 100_000
_LEVELS = 2
"""An object is known by its own attributes and by theirs. What is further away is often shared."""
_ADDRESS = re.compile(r"(at|@) 0x[0-9a-fA-F]{6}")
_CONTENT = (str, bytes, list, dict)
_OF_RESOURCES = ("close", "aclose", "__enter__", "__aenter__")


class Outliner:
    """Makes one outline. It leaves out the objects whose `id` is `lasting`.

    Of a long collection, it takes the length and `width` items from each end.
    """

    def __init__(self, lasting: Container[int], width: int = _MAX_ITEMS) -> None:
        self._lasting = lasting
        self._width = width
        self._seen: dict[int, object] = {}

    def of(self, value: Any, levels: int = _LEVELS, depth: int = _MAX_DEPTH) -> object:
        """Return the outline of `value`, or None if it has none."""
        if is_fixed(value):
            return value
        if id(value) in self._lasting or id(value) in self._seen or not depth:
            return None
        self._seen[id(value)] = value
        if isinstance(value, str | bytes | bytearray | int | float | os.PathLike):
            return repr(value)
        if isinstance(value, Mapping | Set | Sequence):
            return self._of_items(value, levels, depth - 1)
        if not levels or inspect.isroutine(value) or inspect.isclass(value) or inspect.ismodule(value):
            return None
        if isinstance(value, io.IOBase):
            name = getattr(value, "name", None)
            return name if isinstance(name, str) else getattr(value, "getvalue", str)()
        return self._of_object(value, levels, depth - 1)

    def _of_items(self, collection: Any, levels: int, depth: int) -> object:
        items = [*islice(collection.items() if isinstance(collection, Mapping) else collection, _MAX_ITEMS)]
        if len(items) > 2 * self._width:
            items[self._width : -self._width] = [len(collection)]
        outlines = [self.of(each, levels, depth) for each in items]
        if not isinstance(collection, Sequence):
            outlines.sort(key=repr)
        return outlines

    def _of_object(self, value: object, levels: int, depth: int) -> object:
        fields = fields_of(value)
        if is_resource := isinstance(value, Awaitable) or any(hasattr(type(value), n) for n in _OF_RESOURCES):
            texts = {name: each for name, each in fields.items() if isinstance(each, str)}
            fields = texts | made_with(value)  # Other numbers are likely to count uses or instances.
        shown = {name: each for name, each in fields.items() if _is_shown(type(value), name)}
        if levels == _LEVELS:  # The item itself may keep its content private, as a mail does.
            shown |= {name: each for name, each in fields.items() if isinstance(each, _CONTENT)}
        for group in (shown, {name: each for name, each in fields.items() if name not in shown}):
            left = levels - _says_something(filter(is_fixed, group.values()))  # A mere wrapper is no level.
            if _says_something((found := {n: self.of(v, left, depth) for n, v in group.items()}).values()):
                return found
        if is_resource:
            return None
        state: object = OPAQUE
        with suppress(Exception):  # The program's own methods.
            # Without fields, what it has is hidden in an extension module. This is how `copy` gets it.
            state = None if fields else self.of(value.__reduce_ex__(2)[1:3], levels, depth)
        with suppress(Exception):
            if not _says_something([state]) and not _ADDRESS.search(text := repr(value)):
                return text
        return state


def made_with(value: object) -> dict[str, object]:
    """Return the plain attributes that are named like the parameters of their object's constructor."""
    kind: type = type(value)
    names = _parameters_of(kind)
    return {
        name: each for name, each in fields_of(value).items() if name.lstrip("_") in names and is_fixed(each)
    }


def primary_key(row: Any) -> str:
    """Return the key of a row that SQLAlchemy or Django has loaded or saved; for anything else, nothing."""
    fields = fields_of(row)
    if (key := getattr(fields.get("_sa_instance_state"), "identity", None)) is not None:
        return repr(key)
    return repr(row.pk) if getattr(fields.get("_state"), "adding", None) is False and "pk" in dir(row) else ""


def is_fixed(value: Any) -> bool:
    """Return whether a value cannot change."""
    kind: type = type(value)
    return all(map(is_fixed, value)) if isinstance(value, tuple | frozenset) else _is_immutable(kind)


def _says_something(outlines: Iterable[object]) -> bool:
    return any(
        _says_something(each)
        if type(each) is list
        else not (each is None or each is OPAQUE or type(each) is bool)
        for each in outlines
    )


def fields_of(value: object) -> dict[str, object]:
    """Return the attributes that an object stores, without running any of its code."""
    kind: type = type(value)
    fields: dict[str, Any] = {}
    for name in ("__dict__", *_slots_of(kind)):
        with suppress(AttributeError):  # Not `getattr`: for an empty slot, a class may compute anything.
            fields[name] = object.__getattribute__(value, name)
    return dict(fields.pop("__dict__", {})) | fields


def _is_shown(kind: type, name: str) -> bool:
    """Return whether an attribute is public, has a property, or is given to the constructor."""
    return name[:1] != "_" or hasattr(kind, name[1:]) or name[1:] in _parameters_of(kind)


@lru_cache(maxsize=1024)
def _slots_of(kind: type) -> list[str]:
    return [name for name, each in inspect.getmembers_static(kind) if isinstance(each, MemberDescriptorType)]


@lru_cache(maxsize=1024)
def _parameters_of(kind: type) -> set[str]:
    with suppress(TypeError, ValueError):
        return set(inspect.signature(kind).parameters)
    return set()


@lru_cache(maxsize=1024)
def _is_immutable(kind: type) -> bool:
    with suppress(NameError):  # An annotation names what is only imported for types.
        return is_immutable(kind)
    return False
