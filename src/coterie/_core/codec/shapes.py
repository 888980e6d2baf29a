"""Refuses a value whose encoding would never end: it contains itself, or shares its parts very many times."""

import dataclasses
from collections import deque
from collections.abc import Callable, Iterable
from functools import lru_cache, partial
from itertools import islice
from typing import Any

import msgspec

from .columns import PLAIN, Column, by_class, fields_in, flattened, values_in
from .descriptions import is_model

MAX_OWN_DEPTH = 200
"""The depth limit for values that the application sends or stores, which may wrap a value from outside."""
_MAX_COPIES = 64 * 1024 * 1024
"""Each item takes a byte at least, so no value may have more copies of items than this."""
_QUICK_ITEMS = 1_000_000
"""Until this many parts have been seen, it is cheaper to walk shared ones again than to count them."""


def check_shape(value: object, max_depth: int = MAX_OWN_DEPTH) -> None:
    """Raise `ValueError` if a value is nested too deeply, or if its shared parts are too large as copies."""
    if classes_in(value, max_depth) is None:
        _check_with_sharing(value, max_depth)


def classes_in(value: object, max_depth: int) -> set[type] | None:
    """Return the classes in a value that are not `PLAIN`, or None if it is too deep or too large for that."""
    found = set[type]()
    level: Column = (value,)
    room = _QUICK_ITEMS
    for _ in range(max_depth + 2):
        if PLAIN.issuperset(map(type, level)):
            return found
        below: list[object] = []
        for cls, _, objects in by_class(level):
            found.add(cls)
            if (read := reader_of(cls)) is not None:
                below += islice(read(objects), room - len(below))
        room -= len(below)
        if not room:
            return None
        level = below
    return None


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
                known[key] = each, len(parts), [part for part in parts if type(part) not in PLAIN]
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


def _parts_of(value: Any) -> list[object]:
    cls: type = type(value)
    read = reader_of(cls)
    return [] if read is None else list(read((value,)))


@lru_cache(maxsize=1024)
def reader_of(cls: type) -> Callable[[Column], Iterable[object]] | None:
    """Return the function that gives the parts of some objects of this class, or None if they have none."""
    if issubclass(cls, (dict, frozendict)):
        return values_in
    if issubclass(cls, (list, tuple, set, frozenset, deque)):
        return flattened
    if issubclass(cls, msgspec.Struct):
        return lambda structs: flattened(map(msgspec.structs.astuple, structs))
    if dataclasses.is_dataclass(cls):
        names = [each.name for each in dataclasses.fields(cls)]
        return partial(fields_in, names=names)
    if is_model(cls):
        names = [name for name, each in getattr(cls, "model_fields", {}).items() if not each.exclude]
        return lambda models: flattened(map(vars(each).get, names) for each in models)
    return None
