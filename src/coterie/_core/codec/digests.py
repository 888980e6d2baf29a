"""Digests of values. They are stored, so they must be the same in every release of Coterie.

They also stay the same when the application adds a field with a default.
"""

import dataclasses
import hashlib
import inspect
from collections import deque
from collections.abc import Callable, Iterable
from contextvars import ContextVar
from functools import lru_cache, partial
from itertools import compress, count
from types import FunctionType
from typing import Any, get_origin

import msgspec

from .columns import (
    PLAIN,
    Column,
    Replacer,
    field_values,
    fields_in,
    flattened,
    regrouped,
    replace_each,
    values_in,
)
from .descriptions import is_model
from .foreign import scalar_type, to_scalar
from .hooks import ENCODER, encode_hook
from .unknown import field_place

_ONLY_STR = frozenset({str})
_canonical = msgspec.msgpack.Encoder(enc_hook=encode_hook, order="deterministic").encode

DIGEST_CHOOSER: ContextVar[Callable[[object, Callable[[object], bytes]], bytes] | None] = ContextVar(
    "coterie_digest_chooser", default=None
)
"""Lets code replay a journal in which an earlier release digested some values differently.

The function gets a value as dicts and lists, and a function that digests such data. It returns the digest.
"""


def canonical(value: object) -> bytes:
    """Return an encoding that is the same for equal values, even in versions with additional fields.

    Fields that equal their default are omitted.
    """
    return _canonical(_without_defaults(value))


def canonical_digest(value: object, size: int = 8) -> bytes:
    """Return a `size`-byte digest of `canonical(value)`."""
    data = _without_defaults(value)
    choose = DIGEST_CHOOSER.get()
    if choose is None:
        return _digest(data, size)
    return choose(data, partial(_digest, size=size))


def _digest(data: object, size: int) -> bytes:
    return hashlib.blake2b(_canonical(data), digest_size=size).digest()


def is_default(value: object, default: object) -> bool:
    """Return whether an argument equals the default of its parameter. An array never does."""
    if default is inspect.Parameter.empty:
        return False
    is_equal: Any = value == default
    return getattr(is_equal, "ndim", 0) == 0 and bool(is_equal)


def text_digest(text: str) -> str:
    """Return 32 hexadecimal digits that stand for `text` in a stored key."""
    return hashlib.blake2b(text.encode(), digest_size=16).hexdigest()


def _without_defaults(value: Any) -> object:
    """Return encodable data without the fields that equal their default, which other versions may lack."""
    cls: Any = type(value)
    if cls is tuple and PLAIN.issuperset(map(type, value)):  # The usual identity of a step.
        return list(value)
    reduce = _reducer_of(cls)
    substitutes = reduce and reduce((value,))
    return substitutes[0] if substitutes else value


@lru_cache(maxsize=1024)
def _reducer_of(cls: Any) -> Replacer | None:
    """Return the function that applies `_without_defaults` to objects of one class."""
    if is_model(cls):
        varying = {name for name, field in cls.model_fields.items() if _varies(field.default_factory)}
        return partial(_reduce_models, varying)
    is_named_tuple = issubclass(cls, tuple) and hasattr(cls, "_fields")
    if is_named_tuple or issubclass(cls, msgspec.Struct) or dataclasses.is_dataclass(cls):
        return _RecordReducer(cls).reduce
    if issubclass(cls, (dict, frozendict)):
        return partial(_reduce_mappings, may_stay=cls is dict)
    if issubclass(cls, (list, tuple)):
        return partial(_reduce_sequences, may_stay=cls is list)
    if issubclass(cls, (set, frozenset)):
        return _reduce_sets
    if cls is deque:
        return _reduce_deques
    return None


def _reduce_sequences(sequences: Column, *, may_stay: bool) -> Column | None:
    items = replace_each(flattened(sequences), _reducer_of)
    if items is None and may_stay:
        return None
    return list(map(list, regrouped(items or flattened(sequences), sequences)))


def _reduce_deques(deques: Column) -> Column | None:
    try:
        _canonical(deques)
    except TypeError:  # A mapping inside has keys that the encoder cannot sort.
        return _reduce_sequences(deques, may_stay=False)
    return None  # Stored digests cover the items as they are.


def _reduce_sets(sets: Column) -> Column:
    items = replace_each(flattened(sets), _reducer_of) or flattened(sets)
    return [sorted(each, key=_canonical) for each in regrouped(items, sets)]


def _reduce_mappings(mappings: Column, *, may_stay: bool) -> Column | None:
    values = replace_each(values_in(mappings), _reducer_of)
    are_sortable = _ONLY_STR.issuperset(map(type, flattened(mappings)))
    if values is None and are_sortable and may_stay:
        return None
    items = zip(flattened(mappings), values or values_in(mappings), strict=True)
    reduced = list(map(dict, regrouped(items, mappings)))
    return reduced if are_sortable else list(map(_with_sorted_keys, reduced))


def _with_sorted_keys(reduced: dict[Any, object]) -> object:
    if _ONLY_STR.issuperset(map(type, reduced)):  # The encoder sorts only those.
        return reduced
    keys = sorted(reduced, key=canonical)
    return msgspec.Raw(ENCODER.encode({key: msgspec.Raw(_canonical(reduced[key])) for key in keys}))


def _reduce_models(varying: set[str], models: Column) -> Column:
    dumps = [_dump_without_defaults(model, varying) for model in models]
    return replace_each(dumps, _reducer_of) or dumps


def _dump_without_defaults(model: Any, varying: set[str]) -> object:
    if model.__pydantic_root_model__ and not isinstance(model.root, (dict, frozendict)):
        return model.root
    dump = model.model_dump(by_alias=True, round_trip=True, exclude_defaults=True)
    if varying:
        dump |= model.model_dump(by_alias=True, round_trip=True, include=varying)
    return dump


class _RecordReducer:
    """Turns the records of one class into dicts or lists, as they are encoded, but without their defaults."""

    def __init__(self, cls: type) -> None:
        info = _described(cls)
        self._names = [field.name for field in info.fields]
        self._keys = [field.encode_name for field in info.fields]
        self._optional = [
            (at, field)
            for at, field in enumerate(info.fields)
            if not field.required and not _varies(field.default_factory)
        ]
        self._tag = {} if getattr(info, "tag", None) is None else {info.tag_field: info.tag}
        self._is_array = issubclass(cls, tuple) or getattr(info, "array_like", False)

    def reduce(self, records: Column) -> Column:
        width = len(self._names)
        held = fields_in(records, self._names)
        omitted = [
            place
            for at, field in self._optional
            for place in compress(count(at, width), _are_defaults(field, held[at::width]))
        ]
        if self._is_array:
            return self._arrays(held, set(omitted), len(records))
        for place in omitted:  # A default need not be encodable.
            held[place] = None
        rest = iter(replace_each(held, _reducer_of) or held)
        reduced = [dict(zip(self._keys, rest, strict=False), **self._tag) for _ in records]
        for place in omitted:
            del reduced[place // width][self._keys[place % width]]
        return reduced

    def _arrays(self, held: list[object], omitted: set[int], records: int) -> Column:
        width = len(self._names)
        rows = []
        for number in range(records):
            first = number * width
            end = first + width
            while end > first and end - 1 in omitted:
                end -= 1
            rows.append([*self._tag.values(), *held[first:end]])
        return _reduce_sequences(rows, may_stay=True) or rows


def _record_defaults(value: Any, names: dict[str, bool]) -> None:
    """Record in `names`, for each field name in `value`, whether the field has always had its default."""
    inside: Iterable[object] = ()
    found: list[tuple[str, bool]] = []
    if is_model(type(value)) and value.__pydantic_root_model__:
        inside = [value.root]
    elif is_model(type(value)):
        given = value.model_dump(by_alias=True, exclude_defaults=True)
        found = [(name, name not in given) for name in value.model_dump(by_alias=True)]
        inside = [held for _, held in value]
    elif isinstance(value, msgspec.Struct) or dataclasses.is_dataclass(value):
        cls: Any = type(value)
        info = _described(cls)
        inside = field_values(value, (field.name for field in info.fields))
        defaults = [_are_defaults(each, [held])[0] for each, held in zip(info.fields, inside, strict=True)]
        if getattr(info, "array_like", False):
            first = 0 if info.tag is None else 1
            found = [(field_place(first + at), all(defaults[at:])) for at in range(len(defaults))]
        else:
            found = [(field.encode_name, same) for field, same in zip(info.fields, defaults, strict=True)]
    elif isinstance(value, (dict, frozendict)):
        inside = value.values()
    elif isinstance(value, (list, tuple, set, frozenset)):
        inside = value
    for name, default in found:
        names[name] = names.get(name, True) and default
    for held in inside:
        if type(held) not in PLAIN:
            _record_defaults(held, names)


@lru_cache(maxsize=1024)
def _varies(factory: object) -> bool:
    """Return whether a default factory may return a different value each time, as `date.today` does."""
    # A function is assumed not to vary if it uses only constants and classes.
    if isinstance(factory, FunctionType):
        used = inspect.getclosurevars(factory)
        values = (*used.nonlocals.values(), *used.globals.values(), *used.builtins.values())
        return bool(used.unbound) or not all(isinstance(each, type) for each in values)
    return callable(factory) and not isinstance(get_origin(factory) or factory, type)


def _are_defaults(field: msgspec.inspect.Field, column: Column) -> list[bool]:
    factory: Any = field.default_factory
    default = field.default if factory is msgspec.NODEFAULT else factory()
    kind = type(default)
    # The reader gets the same value for `numpy.int64(0)` as for 0.
    held = (
        to_scalar(each) if type(each) is not kind and _is_foreign(type(each)) else each for each in column
    )
    return [type(each) is kind and bool(each == default) for each in held]


_is_foreign: Callable[[Any], object] = lru_cache(maxsize=1024)(scalar_type)


@lru_cache(maxsize=1024)
def _described(cls: type) -> Any:
    return msgspec.inspect.type_info(cls)


def fields_with_defaults(value: object) -> list[str]:
    """Return the names of the fields that equal their default in every object inside `value`.

    A version of the application that lacks such a field may safely ignore it.
    """
    names: dict[str, bool] = {}
    _record_defaults(value, names)
    return sorted(name for name, default in names.items() if default and "," not in name)
