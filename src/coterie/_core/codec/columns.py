"""Visits the parts of a value a class at a time, instead of an object at a time.

A large value has many objects of few classes. Its *columns* are sequences such as the items of all its lists,
or one field of all its records of a class. Python decides once what a class needs, and `map`, `zip` and `set`
apply that to a column.
"""

from collections import defaultdict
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
    classes = set(map(type, values))
    if classes <= PLAIN:
        return
    if len(classes) == 1:
        yield classes.pop(), range(len(values)), values
        return
    places = defaultdict[type, list[int]](list)
    for at in [at for at, cls in enumerate(map(type, values)) if cls not in PLAIN]:
        places[type(values[at])].append(at)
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


def field_columns(records: Column, names: Iterable[str]) -> list[Column]:
    """Return what the encoder sees in the fields `names`, which are all the fields of some records."""
    if isinstance(records[0], msgspec.Struct):
        return list(zip(*map(msgspec.structs.astuple, records), strict=False))
    return [list(map(getattr, records, repeat(name), repeat(msgspec.UNSET))) for name in names]
