"""Refuses a value whose encoding would never end: it contains itself, or shares its parts very many times."""

import dataclasses
from collections import deque
from collections.abc import Callable, Collection
from functools import lru_cache
from typing import Any

import msgspec

from .descriptions import is_model

MAX_OWN_DEPTH = 200
"""The depth limit for values that the application sends or stores, which may wrap a value from outside."""
_MAX_COPIES = 64 * 1024 * 1024
"""Each item takes a byte at least, so no value may have more copies of items than this."""
_SCALARS = frozenset({str, int, float, bool, bytes, type(None)})
_QUICK_OBJECTS = 100_000
"""Until this many objects have been seen, it is cheaper to walk shared ones again than to count them."""
_QUICK_ITEMS = 2_000_000


def check_shape(value: object, max_depth: int = MAX_OWN_DEPTH) -> None:
    """Raise `ValueError` if a value is nested too deeply, or if its shared parts are too large as copies."""
    if type(value) not in _SCALARS and not _is_plainly_bounded(value, max_depth):
        _check_with_sharing(value, max_depth)


def _is_plainly_bounded(value: object, max_depth: int) -> bool:
    pending = [(value, 0)]
    objects = items = 0
    while pending:
        each, depth = pending.pop()
        parts = _parts_of(each)
        objects += 1
        items += len(parts)
        if depth > max_depth or objects > _QUICK_OBJECTS or items > _QUICK_ITEMS:
            return False
        if not _SCALARS.issuperset(map(type, parts)):
            pending += [(part, depth + 1) for part in parts if type(part) not in _SCALARS]
    return True


def _check_with_sharing(value: object, max_depth: int) -> None:
    """Walk level by level, and count how often each object occurs there."""
    known: dict[int, tuple[object, int, list[object]]] = {}
    level = {id(value): (value, 1)}
    copies = 0
    for _ in range(max_depth + 2):
        below: dict[int, tuple[object, int]] = {}
        for key, (each, times) in level.items():
            if key not in known:
                parts = _parts_of(each)
                known[key] = each, len(parts), [part for part in parts if type(part) not in _SCALARS]
                copies -= len(parts)
            _, size, inner = known[key]
            copies += size * times
            for part in inner:
                below[id(part)] = part, times + below.get(id(part), (part, 0))[1]
        if copies > _MAX_COPIES:
            raise ValueError(
                "the value contains itself, or shares its parts so often that their copies would exceed the "
                f"limit of {_MAX_COPIES >> 20} MiB"
            )
        if not below:
            return
        level = below
    raise ValueError(f"the value contains itself, or is nested too deeply; the limit is {max_depth} levels")


def _parts_of(value: Any) -> Collection[object]:
    cls: type = type(value)
    return _reader_of(cls)(value)


@lru_cache(maxsize=1024)
def _reader_of(cls: type) -> Callable[[Any], Collection[object]]:
    """Return the function that gives the parts of an object of this class."""
    if issubclass(cls, (dict, frozendict)):
        return lambda mapping: mapping.values()
    if issubclass(cls, (list, tuple, set, frozenset, deque)):
        return lambda items: items
    if issubclass(cls, msgspec.Struct):
        return msgspec.structs.astuple
    if dataclasses.is_dataclass(cls):
        names = [each.name for each in dataclasses.fields(cls)]
        return lambda fields: [getattr(fields, name, None) for name in names]
    if is_model(cls):
        names = [name for name, each in getattr(cls, "model_fields", {}).items() if not each.exclude]
        return lambda model: [*map(vars(model).get, names)]
    return lambda _: ()
