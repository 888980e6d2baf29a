"""Outlines: the plain values by which one object can be told from another, even if it cannot be encoded.

An item of work, such as a row of an ORM, must have another outline than the next one. A client should have
the same in each attempt, so little is looked at in what can be closed, or in private attributes.
"""

from __future__ import annotations

import inspect
import io
import os
import re
from collections.abc import Container, Iterable, Mapping, Sequence, Set
from contextlib import suppress
from functools import lru_cache
from itertools import islice
from types import MemberDescriptorType
from typing import Any, Final

from ...ports.codec.immutable import is_immutable
from .attributes import attributes_of

__all__ = [
    "OPAQUE",
    "Outliner",
    "fields_of",
    "given_fields",
    "given_to",
    "is_fixed",
    "kept_by",
    "plain_form",
    "primary_key",
]

OPAQUE: Final = "an object that shows nothing"

_MAX_DEPTH = 12
_MAX_ITEMS = 100_000
_LEVELS = 2
"""An object is known by its own attributes and by theirs. What is further away is often shared."""
_ADDRESS = re.compile(r"(at|@) 0x[0-9a-fA-F]{6}")
_CONTENT = (str, bytes, list, dict)
_OF_RESOURCES = ("close", "aclose", "__enter__", "__aenter__", "__await__")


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

    def _of_object(self, value: Any, levels: int, depth: int) -> object:
        # The parts of a query are named after their addresses.
        if str(type(value).__module__).startswith("sqlalchemy.sql."):
            with suppress(Exception):
                if text := str(query := value.compile()):  # A table has none.
                    return [text, self.of([*query.params.values()], levels, depth)]
        fields, given = fields_of(value), given_to(value)
        if is_resource := _is_resource(value):  # Its other numbers are likely to count uses or instances.
            fields = {name: each for name, each in fields.items() if isinstance(each, str)} | given
        shown = {name: each for name, each in fields.items() if _is_shown(type(value), name)}
        if levels == _LEVELS:  # The item itself may keep its content private, as a mail does.
            shown |= {name: each for name, each in fields.items() if isinstance(each, _CONTENT)}
        for group in (shown, {name: each for name, each in fields.items() if name not in shown}):
            left = levels - _says_something(filter(is_fixed, group.values()))  # A mere wrapper is no level.
            if _says_something((found := {n: self.of(v, left, depth) for n, v in group.items()}).values()):
                return given | found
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


def kept_by(value: object) -> dict[str, object]:
    """Return the attributes of an object that none of its methods assigns."""
    kind: type = type(value)
    reassigned = attributes_of(kind).reassigned
    return {name: each for name, each in fields_of(value).items() if name not in reassigned}


def given_to(value: object) -> dict[str, object]:
    """Return the plain forms of the `given_fields` that have one."""
    plain = {name: plain_form(each) for name, each in given_fields(value).items()}
    return {name: each for name, each in plain.items() if each is not None}


def given_fields(value: object) -> dict[str, object]:
    """Return the attributes that an object has got from outside."""
    kind: type = type(value)
    attributes = attributes_of(kind)

    def is_given(name: str) -> bool:
        if name.lstrip("_") in attributes.parameters:
            return True
        if name in attributes.made_up or name in attributes.reassigned:
            return False
        is_keyword = attributes.takes_any and name[:1] != "_" and not _is_resource(value)
        return is_keyword or name in attributes.given

    return {name: each for name, each in fields_of(value).items() if is_given(name)}


def plain_form(value: Any) -> object:
    """Return what stands for a value however it is used: itself, its key or `id`, or its text. Else None."""
    if is_fixed(value):
        return value
    with suppress(Exception):  # The program's own methods.
        if key := primary_key(value):
            return key
        if _is_value(value) and not _ADDRESS.search(text := repr(value)) and "{" not in text:
            return text  # That of a set would differ between processes.
        fields = value if issubclass(type(value), dict) else given_fields(value)
        return id_ if is_fixed(id_ := dict.get(fields, "id")) else None  # A `defaultdict` must not make one.
    return None


def _is_value(value: object) -> bool:
    """Return whether it is hashed by its content, as a URL is. A proxy or a stored row only seems to be."""
    kind: type = type(value)
    is_hashed = getattr(kind, "__hash__", None) not in {None, object.__hash__}
    is_other = callable(value) or hasattr(kind, "__getattr__") or hasattr(kind, "pk") or _is_resource(value)
    return is_hashed and not is_other


def _is_resource(value: object) -> bool:
    return any(hasattr(type(value), name) for name in _OF_RESOURCES)


def primary_key(row: Any) -> str:
    """Return the key of a row that SQLAlchemy or Django has loaded or saved; for anything else, nothing."""
    fields = fields_of(row)
    if (key := getattr(fields.get("_sa_instance_state"), "identity", None)) is not None:
        return repr(key)
    return repr(row.pk) if getattr(fields.get("_state"), "adding", None) is False and "pk" in dir(row) else ""


def is_fixed(value: Any) -> bool:
    """Return whether a value cannot change."""
    kind: Any = type(value)
    return all(map(is_fixed, value)) if issubclass(kind, tuple | frozenset) else _is_immutable(kind)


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
    return name[:1] != "_" or hasattr(kind, name[1:]) or name[1:] in attributes_of(kind).parameters


@lru_cache(maxsize=1024)
def _slots_of(kind: type) -> list[str]:
    return [name for name, each in inspect.getmembers_static(kind) if isinstance(each, MemberDescriptorType)]


@lru_cache(maxsize=1024)
def _is_immutable(kind: type) -> bool:
    with suppress(NameError):  # An annotation names what is only imported for types.
        return is_immutable(kind)
    return False
