"""Refuses a value whose encoding would never end: it contains itself, or shares its parts very many times."""

import dataclasses
from collections import deque
from collections.abc import Callable, Iterable
from functools import lru_cache, partial
from itertools import chain, compress, islice
from typing import Any

import msgspec

from .columns import PLAIN, Column, by_class, fields_in, flattened, values_in
from .descriptions import is_model

MAX_OWN_DEPTH = 200
"""The depth limit for values that the application sends or stores, which may wrap a value from outside."""
MAX_BYTES = 64 * 1024 * 1024
"""No argument, result or message may be larger than this."""
_QUICK_ITEMS = 1_000_000
"""Until this many parts have been seen, it is cheaper to walk shared ones again than to count them."""
_TEXTS = frozenset({str, bytes, bytearray})
_SHORT_TEXT = 100
"""The copies of a text of this length take little more room than the references to it."""


def check_shape(value: object, max_depth: int = MAX_OWN_DEPTH) -> int:
    """Return how many items and characters a value has, if each shared part is copied.

    Raises `ValueError` if it is nested too deeply, or if those copies alone would be too large.
    """
    size = _size_if_small(value, max_depth)
    return _size_with_sharing(value, max_depth) if size is None else size


def too_deep(max_depth: int) -> ValueError:
    """Return the error for a value that is nested more deeply than that."""
    return ValueError(f"the value contains itself, or is nested too deeply; the limit is {max_depth} levels")


def _size_if_small(value: object, max_depth: int) -> int | None:
    level: Column = (value,)
    room = _QUICK_ITEMS
    size = 0
    for _ in range(max_depth + 2):
        classes = list(map(type, level))
        size += len(level) + sum(map(len, compress(level, map(_TEXTS.__contains__, classes))))
        if size > MAX_BYTES:
            return None
        if PLAIN.issuperset(classes):
            return size
        below: list[object] = []
        for cls, _, objects in by_class(level):
            if (read := reader_of(cls)) is not None:
                below += islice(read(objects), room - len(below))
            elif hasattr(cls, "nbytes"):
                size += sum(each.nbytes for each in objects)
        room -= len(below)
        if not room:
            return None
        level = below
    return None


def _size_with_sharing(value: object, max_depth: int) -> int:
    """Walk level by level, and count how often each object occurs there."""
    known: dict[int, tuple[object, int, list[object]]] = {}
    level = {id(value): (value, 1)}
    total = own = 0
    for _ in range(max_depth + 2):
        below: dict[int, tuple[object, int]] = {}
        for key, (each, times) in level.items():
            if key not in known:
                parts = _parts_of(each)
                size = len(each) if type(each) in _TEXTS else len(parts) + getattr(each, "nbytes", 0)  # type: ignore[arg-type]
                known[key] = each, size, [part for part in parts if _may_be_large(part)]
                own += size
            _, size, inner = known[key]
            total += size * times
            for part in inner:
                below[id(part)] = part, times + below.get(id(part), (part, 0))[1]
        if total - own > MAX_BYTES:
            raise ValueError(
                "the value contains itself, or shares its parts so often that their copies would exceed the "
                f"limit of {MAX_BYTES >> 20} MiB"
            )
        if not below:
            return total
        level = below
    raise too_deep(max_depth)


def _may_be_large(value: Any) -> bool:
    return len(value) > _SHORT_TEXT if type(value) in _TEXTS else type(value) not in PLAIN


def _parts_of(value: Any) -> list[object]:
    cls: type = type(value)
    read = reader_of(cls)
    return [] if read is None else list(read((value,)))


@lru_cache(maxsize=1024)
def reader_of(cls: type) -> Callable[[Column], Iterable[object]] | None:
    """Return the function that gives the parts of some objects of this class, or None if they have none."""
    if issubclass(cls, (dict, frozendict)):
        return lambda mappings: chain(flattened(mappings), values_in(mappings))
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
