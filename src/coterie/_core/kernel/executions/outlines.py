"""Outlines: the plain values by which one object can be told from another, even if it cannot be encoded.

An item of work, such as a row of an ORM, must have another outline than the next one. A client should have
the same in each attempt. So `Outliner` looks at little in what can be closed, or in private attributes.
`Contents` looks there too, but only at what has come from outside.
"""

from __future__ import annotations

import inspect
import io
import os
import weakref
from collections import deque
from collections.abc import Container, Iterable, Mapping, Sequence, Set
from contextlib import suppress
from functools import partial
from itertools import islice
from typing import Any, Final, NamedTuple, TypeAlias

from .attributes import attributes_of
from .fields import (
    ADDRESS,
    carried_by,
    fields_of,
    given_to,
    is_fixed,
    is_resource,
    is_shown,
    plain_form,
    primary_key,
)
from .records import digest_of

__all__ = ["COLLECTIONS", "GLANCE", "OPAQUE", "Contents", "Met", "Outliner"]

OPAQUE: Final = "an object that shows nothing"

COLLECTIONS: Final = dict, list, tuple, set, frozenset, deque

_MAX_DEPTH = 12
_MAX_ITEMS = 100_000
_LEVELS = 2
"""An object is known by its own attributes and by theirs. What is further away is often shared."""
_CONTENT = (str, bytes, list, dict)
GLANCE: Final = 32
"""How many items from each end of a collection show whether it has changed."""
_MAX_OBJECTS = 5_000
"""How many objects and collections the `Contents` of one look into; at a glance, `GLANCE` times fewer."""


class _First(NamedTuple):
    """How an object was first met: on its own, or within another."""

    value: weakref.ref[object]
    outline: object
    """As a part of another."""
    levels: int


Met: TypeAlias = dict[int, _First]
"""By `id`, for as long as the object lives."""


class Outliner:
    """Makes one outline. It leaves out the objects whose `id` is `lasting`.

    Of a long collection, it takes the length and `width` items from each end.
    """

    def __init__(self, lasting: Container[int], width: int | None = None) -> None:
        self._lasting = lasting
        self._width = width or _MAX_ITEMS
        self.seen: dict[int, object] = {}
        """The objects that it has looked at, by `id`."""
        self.has_skipped: bool = False
        """Whether it has left out a lasting one."""

    def of(self, value: Any, levels: int = _LEVELS, depth: int = _MAX_DEPTH) -> object:
        """Return the outline of `value`, or None if it has none."""
        if is_fixed(value):
            return value
        self.has_skipped |= (is_lasting := id(value) in self._lasting)
        if is_lasting or id(value) in self.seen or not depth:
            return None
        self.seen[id(value)] = value
        with suppress(Exception):  # A proxy may fail to load its object, and a file may be closed.
            if isinstance(value, str | bytes | bytearray | int | float | os.PathLike):
                return repr(value)
            if hasattr(type(value), "extract_cookies"):  # Those that a server has set have a domain.
                return sorted(
                    (each.name, each.value) for each in getattr(value, "jar", value) if not each.domain
                )
            if isinstance(value, Mapping | Set | Sequence):
                return self._of_items(value, levels, depth - 1)
            if not levels or inspect.isroutine(value) or inspect.isclass(value) or inspect.ismodule(value):
                return None
            if isinstance(value, io.IOBase):
                name = getattr(value, "name", None)
                return name if isinstance(name, str) else getattr(value, "getvalue", str)()
            return self._of_tree(value, levels, depth - 1) or self._of_object(value, levels, depth - 1)
        return OPAQUE

    def _of_items(self, collection: Any, levels: int, depth: int) -> object:
        items = [*islice(collection.items() if isinstance(collection, Mapping) else collection, _MAX_ITEMS)]
        if len(items) > 2 * self._width:
            items[self._width : -self._width] = [len(collection)]
        outlines = [self.of(each, levels, depth) for each in items]
        if not isinstance(collection, Sequence):
            outlines.sort(key=repr)
        return outlines

    def _of_tree(self, value: Any, levels: int, depth: int) -> object:
        """Return what a query or a tree of XML says. Its parts are too deep, or named after addresses."""
        module = str(type(value).__module__)
        with suppress(Exception):
            if module.startswith("sqlalchemy.sql.") and (text := str(query := value.compile())):
                return [text, self.of([*query.params.values()], levels, depth)]
            if module.startswith("django.db.models.sql."):
                return str(value)
            if module.startswith("xml.etree."):
                return [(each.tag, each.text, *sorted(each.items())) for each in value.iter()]
        return None

    def _of_object(self, value: Any, levels: int, depth: int) -> object:
        fields, given = fields_of(value), given_to(value)
        if is_resource(value):  # Its other numbers are likely to count uses or instances.
            fields = {name: each for name, each in fields.items() if isinstance(each, str)} | given
        shown = {name: each for name, each in fields.items() if is_shown(type(value), name)}
        if levels == _LEVELS:  # The item itself may keep its content private, as a mail does.
            shown |= {name: each for name, each in fields.items() if isinstance(each, _CONTENT)}
        for group in (shown, {name: each for name, each in fields.items() if name not in shown}):
            left = levels - _says_something(filter(is_fixed, group.values()))  # A mere wrapper is no level.
            if _says_something((found := {n: self.of(v, left, depth) for n, v in group.items()}).values()):
                return given | found
        if is_resource(value):
            return None
        state: object = OPAQUE
        with suppress(Exception):  # The program's own methods.
            # Without fields, what it has is hidden in an extension module. This is how `copy` gets it.
            state = None if fields else self.of(value.__reduce_ex__(2)[1:3], levels, depth)
        with suppress(Exception):
            if not _says_something([state]) and not ADDRESS.search(text := repr(value)):
                return text
        return state


class Contents(Outliner):
    """Makes an outline of what an object has got from outside: by its constructor, its methods or assignment.

    The objects within it count only by what their constructors have got, but at any depth. With `earlier`,
    they count as they were when they were first met: a function may have changed them since.
    """

    def __init__(self, lasting: Container[int], width: int | None = None, earlier: Met | None = None) -> None:
        super().__init__(lasting, width or GLANCE)
        self._earlier = earlier
        self._is_a_glance = width is not None
        self._limit = _MAX_OBJECTS // GLANCE if self._is_a_glance else _MAX_OBJECTS
        self._is_in_resource = False

    def of_field(self, owner: object, name: str, held: object, depth: int = _MAX_DEPTH) -> object:
        """Return the outline of what an object holds. What its methods fill is a part of it."""
        kind: type = type(owner)
        self.seen[id(owner)], outer = owner, self._is_in_resource
        self._is_in_resource |= is_resource(owner)
        outline = self.of(held, _LEVELS if name in attributes_of(kind).filled else 1, depth)
        self._is_in_resource = outer
        return outline

    def _of_items(self, collection: Any, levels: int, depth: int) -> object:
        if len(self.seen) > self._limit:
            return None
        kind: Any = type(collection)
        if not issubclass(kind, COLLECTIONS) and inspect.isfunction(kind.__iter__):
            return self._of_object(collection, _LEVELS, depth)  # Its own methods may do anything, even I/O.
        if len(collection) <= 2 * self._width:
            return super()._of_items(collection, levels, depth)
        if not self._is_a_glance and (digest := digest_of(collection)):
            return digest
        is_unordered = isinstance(collection, Set)  # Another process would take other items.
        return len(collection) if is_unordered else super()._of_items(collection, levels, depth)

    def _of_object(self, value: Any, levels: int, depth: int) -> object:
        if self._earlier is None:
            return self._of_fields(value, levels, depth)
        if (first := self._earlier.get(id(value))) is None:
            with suppress(TypeError):  # It cannot be referred to weakly.
                forget = partial(self._earlier.pop, id(value))  # It is given the reference, as a default.
                reference, seen = weakref.ref(value, forget), len(self.seen)
                first = self._earlier[id(value)] = _First(reference, self._of_fields(value, 1, depth), levels)
                while levels == _LEVELS and len(self.seen) > seen:  # It is about to be looked at again.
                    self.seen.popitem()
        if first is not None and min(levels, first.levels) < _LEVELS:
            return first.outline
        return self._of_fields(value, levels, depth)

    def _of_fields(self, value: Any, levels: int, depth: int) -> object:
        if (key := primary_key(value)) or len(self.seen) > self._limit:
            return key
        fields = carried_by(value, since_made=levels == _LEVELS)
        if self._is_in_resource and is_resource(value):  # Such as the pool of a client.
            fields = {name: each for name, each in fields.items() if "headers" in name} | given_to(value)
        found = {name: self.of_field(value, name, each, depth) for name, each in fields.items()}
        return {name: each for name, each in found.items() if each not in (None, [], {})} or plain_form(value)


def _says_something(outlines: Iterable[object]) -> bool:
    return any(
        _says_something(each)
        if type(each) is list
        else not (each is None or each is OPAQUE or type(each) is bool)
        for each in outlines
    )
