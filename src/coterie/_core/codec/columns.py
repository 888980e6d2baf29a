"""Visits the parts of a value a class at a time, instead of an object at a time.

A large value has many objects of few classes. Its *columns* are sequences such as the items of all its lists,
or the fields of all its records of a class. Python decides once what a class needs, and applies that to a
whole column.
"""

from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from itertools import chain, islice, repeat
from typing import Any

import msgspec

PLAIN = frozenset({int, str, bool, float, bytes, type(None)})

_BATCH = 4096
"""How much of a column is replaced at a time. In a value that contains itself, columns grow without end."""

type Column = Sequence[Any]
type Replacer = Callable[[Column], Column | None]
"""Returns the substitutes for some objects of one class, or None if they all stay."""
type ReplacerOf = Callable[[Any], Replacer | None]

flattened = chain.from_iterable


def by_class(values: Column) -> Iterator[tuple[Any, Sequence[int], Column]]:
    """Yield each class in a column that is not `PLAIN`, with the indexes of its objects, and the objects."""
    if len(set(map(type, values))) == 1 and type(values[0]) not in PLAIN:
        yield type(values[0]), range(len(values)), values
        return
    places: dict[type, list[int]] = {}
    for at, cls in enumerate(map(type, values)):
        if cls not in PLAIN:
            places.setdefault(cls, []).append(at)
    for cls, own in places.items():
        yield cls, own, list(map(values.__getitem__, own))


def replace_each(values: Iterable[Any], replacer_of: ReplacerOf) -> list[Any] | None:
    """Return a column with the substitutes for its objects, or None if there are none."""
    result: list[Any] = []
    has_changed = False
    rest = iter(values)
    while batch := list(islice(rest, _BATCH)):  # `batched` would allocate a whole batch for each column.
        first = len(result)
        result += batch
        if PLAIN.issuperset(map(type, batch)):
            continue
        for cls, places, objects in by_class(batch):
            replace = replacer_of(cls)
            if replace is None or (substitutes := replace(objects)) is None:
                continue
            has_changed = True
            if objects is batch:
                result[first:] = substitutes
            else:
                for at, substitute in zip(places, substitutes, strict=True):
                    result[first + at] = substitute
    return result if has_changed else None


def regrouped(items: Iterable[Any], containers: Iterable[Collection[Any]]) -> Iterator[Iterator[Any]]:
    """Reverse `flattened(containers)` for the substitutes of its items. Exhaust each part before the next."""
    return map(islice, repeat(iter(items)), map(len, containers))


def values_in(mappings: Iterable[Any]) -> Iterator[Any]:
    """Return the values of all the mappings."""
    return flattened([each.values() for each in mappings])


def field_values(record: object, names: Iterable[str]) -> list[object]:
    """Return what the encoder sees in the fields `names`, which are all the fields of `record`."""
    if isinstance(record, msgspec.Struct):
        return list(msgspec.structs.astuple(record))
    return [getattr(record, name, msgspec.UNSET) for name in names]


def fields_in(records: Column, names: Sequence[str]) -> list[object]:
    """Return the `field_values` of some records of one class, one record after the other."""
    if isinstance(records[0], msgspec.Struct):
        return list(flattened(map(msgspec.structs.astuple, records)))
    return [getattr(record, name, msgspec.UNSET) for record in records for name in names]
