"""Finds out, a column at a time, that many values have exactly their declared type and need no writer.

msgspec then encodes them as they are. For a long list of records, that is several times quicker than visiting
each. The answer False is always safe, because it leaves the values to their writer.
"""

import datetime as dt
from collections.abc import Callable
from functools import partial
from operator import attrgetter, itemgetter
from typing import Any, get_origin

from msgspec import inspect

from .columns import Column, flattened, values_in
from .descriptions import DICTS, ChoiceType, has_constraints, has_descriptors, scalar_class
from .untyped import DATETIME, FIXED_SIZE
from .walks import Check, Walk

MIN_VALUES = 8
"""For fewer values, their writer is quicker."""
_MAX_COLUMN = 2_000_000
"""Shared lists may hold far more items than the value has objects."""
_UNTYPED = FIXED_SIZE | {str}
_SEQUENCES = frozenset({list, tuple})

type AreExact = Callable[[Column, Walk], bool]


def exactness_of(info: Any, within: tuple[object, ...] = ()) -> AreExact:
    """Return the test for values of the type `info`. `within` has the records that contain them."""
    if isinstance(info, inspect.Metadata):
        return exactness_of(info.type, within)
    if has_constraints(info) or isinstance(info, ChoiceType):
        return _never
    if isinstance(info, inspect.AnyType):
        return partial(_are_scalars, _UNTYPED)
    if isinstance(info, inspect.DateTimeType):
        return _are_timestamps
    if (cls := scalar_class(info)) is not None:
        return partial(_are_scalars, frozenset({cls}))
    if isinstance(info, inspect.UnionType):
        return _of_union(info, within)
    if isinstance(info, (inspect.ListType, inspect.VarTupleType)):
        return partial(_are_sequences, exactness_of(info.item_type, within))
    if isinstance(info, inspect.TupleType):
        return partial(_are_rows, _SEQUENCES, [exactness_of(each, within) for each in info.item_types])
    if isinstance(info, DICTS):
        return partial(_are_dicts, exactness_of(info.key_type, within), exactness_of(info.value_type, within))
    if isinstance(info, (inspect.DataclassType, inspect.StructType, inspect.NamedTupleType)):
        return _never if info.cls in within else _of_record(info, (*within, info.cls))
    return _never


def _never(_values: Column, _walk: Walk) -> bool:
    return False


def _are_scalars(allowed: frozenset[type], values: Column, walk: Walk) -> bool:
    classes = set(map(type, values))
    if not classes <= allowed:
        return False
    size = len(values)
    if str in classes:
        size += sum(map(len, values if len(classes) == 1 else [each for each in values if type(each) is str]))
    walk.spend(size, 0)
    return True


def _are_timestamps(values: Column, walk: Walk) -> bool:
    if not _are_scalars(DATETIME, values, walk):
        return False
    return all(each.tzinfo is None or each.tzinfo is dt.UTC for each in values)


def _of_union(info: inspect.UnionType, within: tuple[object, ...]) -> AreExact:
    classes = [*map(scalar_class, info.types)]
    if all(classes):
        return partial(_are_scalars, frozenset(filter(None, classes)))
    if len(info.types) != 2 or not info.includes_none:
        return _never
    [other] = (exactness_of(each, within) for each in info.types if not isinstance(each, inspect.NoneType))
    return lambda values, walk: other([each for each in values if each is not None], walk)


def _are_small(classes: frozenset[type], containers: Column, walk: Walk) -> bool:
    return _are_scalars(classes, containers, walk) and sum(map(len, containers)) <= _MAX_COLUMN


def _are_sequences(item: AreExact, values: Column, walk: Walk) -> bool:
    return _are_small(_SEQUENCES, values, walk) and item([*flattened(values)], walk)


def _are_dicts(key: AreExact, held: AreExact, values: Column, walk: Walk) -> bool:
    if not _are_small(frozenset({dict}), values, walk):
        return False
    return key([*flattened(values)], walk) and held([*values_in(values)], walk)


def _are_rows(classes: frozenset[type], fields: list[AreExact], values: Column, walk: Walk) -> bool:
    if not (classes.issuperset(map(type, values)) and set(map(len, values)) <= {len(fields)}):
        return False
    return all(field([*map(itemgetter(at), values)], walk) for at, field in enumerate(fields))


def _of_record(info: Any, within: tuple[object, ...]) -> AreExact:
    cls: Any = get_origin(info.cls) or info.cls
    names = [field.name for field in info.fields]
    fields = [exactness_of(field.type, within) for field in info.fields]
    only = frozenset({cls})
    if isinstance(info, inspect.NamedTupleType):
        return partial(_are_rows, only, fields)
    is_struct = isinstance(info, inspect.StructType)
    if cls.__struct_config__.omit_defaults if is_struct else has_descriptors(cls, names):
        return _never
    if hasattr(cls, "__attrs_attrs__"):
        return _never
    # msgspec leaves out a field of a dataclass that only the class has.
    has_dict = not is_struct and bool(cls.__dictoffset__)
    getters: list[Callable[[Any], object]] = [
        (itemgetter if has_dict else attrgetter)(name) for name in names
    ]
    check = Check.REBUILD if hasattr(cls, "__post_init__") else Check.NOTHING

    def are_exact(values: Column, walk: Walk) -> bool:
        if not _are_scalars(only, values, walk):
            return False
        walk.require(check)
        held = [*map(vars, values)] if has_dict else values
        try:
            return all(field([*map(get, held)], walk) for field, get in zip(fields, getters, strict=True))
        except AttributeError, KeyError:
            return False

    return are_exact
