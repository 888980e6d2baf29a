"""Builds the writer of a type, which turns a value into plain data and decides what must still be checked.

Most values have exactly their declared types, and no code of the user's runs when they are read. A reader is
then certain to get the same value, so their bytes are never decoded. For anything else, the writer asks the
`Walk` for a check, and `Codec.encode` reads the bytes back.

All fields are written, including those that equal their default, because the reader may have other defaults.
"""

import dataclasses
import datetime as dt
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import lru_cache, partial
from operator import attrgetter, itemgetter
from types import NoneType
from typing import Any, NamedTuple, get_origin

import msgspec
from msgspec import inspect

from .bulk import MIN_VALUES, AreExact, exactness_of
from .columns import field_values
from .conversions import Conversion, conversion_of
from .defaults import has_wrong_none
from .descriptions import (
    DICTS,
    LISTS,
    SCALARS,
    TYPE_KEY,
    ChoiceType,
    decodable,
    fields_of,
    has_constraints,
    has_descriptors,
    is_model,
    type_info,
)
from .differences import arrives_as_base, is_same_class
from .foreign import scalar_type, to_scalar
from .models import dump_model, is_plain_model, load_model, with_unset_fields
from .shapes import check_shape
from .untyped import (
    DATETIME,
    as_base_class,
    as_key,
    is_whole_minutes,
    with_offset,
    write_any,
    write_unchecked,
)
from .walks import Check, NotPlain, Walk, Write

_COLLECTIONS = (list, tuple, set, frozenset, deque)
_MAPPINGS = (dict, frozendict, Mapping)
_BINARY = frozenset({bytes, bytearray, memoryview})
_EXACT_FLOATS = 2**53
"""A `float` can hold every integer up to this size."""


class Writer(NamedTuple):
    """Writes the values of one type."""

    kept: frozenset[type]
    """The classes whose instances are their own data. A container passes those on without a call."""
    write: Write
    classes: frozenset[type] = frozenset()
    """The further classes that the type declares. A union chooses its member by them."""
    are_exact: AreExact | None = None


_UNTYPED = Writer(frozenset({NoneType, bool, int, float, str}), write_any)


def writer_of(info: inspect.Type) -> Writer:
    """Return the writer for the type that `info` describes."""
    return _Builder().build(info)


class TypedWalk(Walk):
    """A walk that can follow a conversion into the type that it has chosen."""

    def write_as(self, tp: Any, value: object, depth: int) -> object:
        return _writer_of_type(tp).write(value, self, depth + 1)


@lru_cache(maxsize=1024)
def _writer_of_type(tp: Any) -> Writer:
    return writer_of(type_info(decodable(tp)))


def _write_mismatch(value: object, walk: Walk, depth: int) -> object:
    """Write a value that does not have its declared type. The reader converts it, or rejects it."""
    walk.convert()
    if not walk.is_stored and type(value) in {dict, list}:  # It was just decoded, and must keep its tags.
        return write_any(value, walk, depth)
    walk.spend(check_shape(value), depth)
    return write_unchecked(value)


class _Builder:
    """Builds the writers of a type and its parts. Models inside a model are written as ordinary records."""

    def __init__(self, *, is_in_model: bool = False) -> None:
        self._is_in_model = is_in_model
        self._records: dict[object, Writer] = {}
        """The writers of the classes that have been reached, which may contain themselves."""

    def build(self, info: Any) -> Writer:
        if isinstance(info, inspect.Metadata):
            return self.build(info.type)
        writer = self._unconstrained(info)
        if not has_constraints(info):
            return writer

        def write(value: object, walk: Walk, depth: int) -> object:
            walk.require(Check.DECODE)
            return writer.write(value, walk, depth)

        return Writer(frozenset(), write, writer.kept | writer.classes)

    def _unconstrained(self, info: Any) -> Writer:
        if isinstance(info, (inspect.AnyType, inspect.RawType)):
            return _UNTYPED
        if isinstance(info, inspect.UnionType):
            return self._union(info)
        if isinstance(info, LISTS):
            return _collection(self._of_many(info.item_type), info)
        if isinstance(info, inspect.TupleType):
            return _fixed_tuple([self.build(each) for each in info.item_types])
        if isinstance(info, DICTS):
            return _mapping(self.build(info.key_type), self._of_many(info.value_type))
        if hasattr(info, "fields"):
            return self.record(info)
        if isinstance(info, inspect.CustomType):
            return self._custom(info)
        return _scalar(info)

    def _of_many(self, info: inspect.Type) -> Writer:
        return self.build(info)._replace(are_exact=exactness_of(info))

    def _custom(self, info: inspect.CustomType) -> Writer:
        if is_model(info.cls):
            return self.record(info) if self._is_in_model else _model(info.cls)
        if (conversion := conversion_of(info.cls)) is not None:
            return _converted(conversion)
        return _foreign_scalar(info.cls)

    def record(self, info: Any) -> Writer:
        """Return the writer of a dataclass, a Struct, a named tuple, a `TypedDict` or a plain model."""
        key = info.cls if is_model(info.cls) else id(info)
        if key not in self._records:
            record = _Record(info)
            classes = {dict} if isinstance(info, inspect.TypedDictType) else {record.cls}
            self._records[key] = Writer(frozenset(), record.write, frozenset(classes))
            record.define([self.build(field.type) for field in fields_of(info)])
        return self._records[key]

    def _union(self, info: inspect.UnionType) -> Writer:
        if any(isinstance(each, inspect.AnyType) for each in info.types):
            return _UNTYPED
        members = [self.build(each) for each in info.types]
        if isinstance(info, ChoiceType):
            members = [_named(writer, each, info) for writer, each in zip(members, info.types, strict=True)]
        return _union(members)


# Scalars.


def _scalar(info: Any) -> Writer:
    if isinstance(info, inspect.LiteralType):
        return _literal(info.values)
    if isinstance(info, inspect.DateTimeType):
        return Writer(frozenset(), _write_datetime, DATETIME)
    if isinstance(info, inspect.TimeType):
        return Writer(frozenset(), _write_time, frozenset({dt.time}))
    if isinstance(info, (inspect.BytesType, inspect.ByteArrayType, inspect.MemoryViewType)):
        return Writer(frozenset(), _write_binary, _BINARY)
    cls = info.cls if isinstance(info, inspect.EnumType) else SCALARS[type(info)]

    def write(value: Any, walk: Walk, depth: int) -> object:
        plain: Any = value if type(value) is cls else as_base_class(value)
        if cls is float and type(plain) is int and abs(plain) <= _EXACT_FLOATS:
            return float(plain)
        if type(plain) is not cls:
            return _write_mismatch(plain, walk, depth)
        if isinstance(plain, str):
            walk.spend(len(plain), depth)
        return plain

    return Writer(frozenset({cls}), write)


def _literal(values: Sequence[object]) -> Writer:
    allowed = {(type(each), each) for each in values}
    classes = frozenset(map(type, values))

    def write(value: Any, walk: Walk, depth: int) -> object:
        if type(value) in classes and (type(value), value) in allowed:
            return value
        return _write_mismatch(value, walk, depth)

    return Writer(frozenset(), write, classes)


def _write_datetime(value: Any, walk: Walk, depth: int) -> object:
    if type(value) not in DATETIME:
        value = as_base_class(value)
        if type(value) not in DATETIME:
            return _write_mismatch(value, walk, depth)
    if value.tzinfo is None or value.tzinfo is dt.UTC:
        return value
    _check_zone(value, walk)
    return with_offset(value)


def _write_time(value: Any, walk: Walk, depth: int) -> object:
    if type(value) is not dt.time:
        return _write_mismatch(value, walk, depth)
    if value.tzinfo is not None:
        _check_zone(value, walk)
    return value


def _check_zone(value: dt.datetime | dt.time, walk: Walk) -> None:
    offset = value.utcoffset()
    if offset is None or not is_whole_minutes(offset):
        walk.require(Check.COMPARE)


def _write_binary(value: Any, walk: Walk, depth: int) -> object:
    if type(value) not in _BINARY:
        return _write_mismatch(as_base_class(value), walk, depth)
    walk.spend(len(value), depth)
    return value


def _foreign_scalar(cls: Any) -> Writer:
    """Return the writer of a path, or of a scalar of numpy."""

    def write(value: Any, walk: Walk, depth: int) -> object:
        if not (scalar_type(cls) and isinstance(value, cls)):
            return _write_mismatch(value, walk, depth)
        if type(value) is not type(cls()):  # A reader builds the path of its own platform.
            walk.require(Check.COMPARE)
        return write_any(to_scalar(value), walk, depth)

    return Writer(frozenset(), write, frozenset({cls}))


def _converted(conversion: Conversion) -> Writer:
    def write(value: Any, walk: Walk, depth: int) -> object:
        own = conversion if type(value) is conversion.cls else conversion_of(type(value))
        if own is None:
            return _write_mismatch(value, walk, depth)
        if not (own.is_exact and isinstance(value, conversion.cls)):
            walk.require(Check.COMPARE)
        return walk.write_as(conversion.stored, own.dump(value), depth)

    return Writer(frozenset(), write, frozenset({conversion.cls}))


# Containers.


def _write_items(items: Any, writer: Writer, walk: Walk, depth: int) -> Any:
    """Return the data of the items of a container. That is `items` itself if they need no change."""
    kept, write, _, are_exact = writer
    classes = set(map(type, items))
    size = len(items)
    if str in classes and str in kept:
        size += sum(
            map(len, items) if len(classes) == 1 else (len(each) for each in items if type(each) is str)
        )
    walk.spend(size, depth)
    if classes <= kept:
        return items
    if are_exact and len(items) >= MIN_VALUES and walk.attempt(are_exact, [*items]):
        return items
    depth += 1
    return [each if type(each) in kept else write(each, walk, depth) for each in items]


def _collection(item: Writer, info: inspect.Type) -> Writer:
    is_set = isinstance(info, (inspect.SetType, inspect.FrozenSetType))

    def write(value: Any, walk: Walk, depth: int) -> object:
        if type(value) is not list and not isinstance(value, _COLLECTIONS):
            return _write_mismatch(value, walk, depth)
        data = _write_items(value, item, walk, depth)
        if is_set and (data is not value or not isinstance(value, (set, frozenset))):
            walk.require(Check.COMPARE)  # The copies may be unhashable, or equal to each other.
        return data if type(data) in {list, tuple} else list(data)

    return Writer(frozenset(), write, frozenset(_COLLECTIONS))


def _fixed_tuple(items: Sequence[Writer]) -> Writer:
    def write(value: Any, walk: Walk, depth: int) -> object:
        if not isinstance(value, (tuple, list)) or len(value) != len(items):
            return _write_mismatch(value, walk, depth)
        return _write_fields(value, items, walk, depth)

    return Writer(frozenset(), write, frozenset({tuple, list}))


def _mapping(key: Writer, held: Writer) -> Writer:
    def write(value: Any, walk: Walk, depth: int) -> object:
        if not isinstance(value, _MAPPINGS):
            return _write_mismatch(value, walk, depth)
        if not value:
            return {}
        given = value.values()
        values = _write_items(given, held, walk, depth)
        keys = _write_items(value, key, walk, depth)
        if keys is not value:
            walk.require(Check.COMPARE)  # The copies may be unhashable, or equal to each other.
            keys = map(as_key, keys)
        elif values is given and type(value) is dict:
            return value
        return dict(zip(keys, values, strict=True))

    return Writer(frozenset(), write, frozenset(_MAPPINGS))


def _write_fields(values: Sequence[Any], writers: Sequence[Writer], walk: Walk, depth: int) -> list[object]:
    """Return the data of values that each have a type of their own."""
    walk.spend(len(writers), depth)
    data = list(values)
    size = at = 0
    for kept, write, _, _ in writers:
        value = data[at]
        cls = type(value)
        if cls not in kept:
            data[at] = write(value, walk, depth + 1)
        elif cls is str:
            size += len(value)
        at += 1  # noqa: SIM113 - `enumerate` would slow this loop by a fifth
    if size > _SHORT_TEXTS:
        walk.spend(size, depth)
    return data


_SHORT_TEXTS = 200
"""So little text is not counted. The limit on containers is reached long before it could matter."""


def _union(members: Sequence[Writer]) -> Writer:
    kept = frozenset[type]().union(*(each.kept for each in members))
    by_class: dict[type, Write] = {}
    for member in members:
        by_class |= dict.fromkeys(member.classes - by_class.keys(), member.write)
    for member in members:
        by_class |= dict.fromkeys(member.kept, member.write)
    others = [each for each in members if each.kept != {NoneType}]

    def write(value: Any, walk: Walk, depth: int) -> object:
        chosen = by_class.get(type(value))
        if chosen is not None:
            return chosen(value, walk, depth)
        if len(others) == 1:
            return others[0].write(value, walk, depth)
        walk.convert()
        fitting = (each for cls, each in by_class.items() if isinstance(value, cls))
        return next(fitting, _write_mismatch)(value, walk, depth)

    return Writer(kept, write, frozenset(by_class))


def _named(writer: Writer, member: Any, union: ChoiceType) -> Writer:
    """Return the writer of a member of a union of dataclasses or models, which adds the name of its class."""
    cls: Any = getattr(member, "cls", None)
    is_named = isinstance(member, inspect.DataclassType) or is_model(cls)
    if isinstance(member, inspect.NoneType):
        return writer

    def write(value: Any, walk: Walk, depth: int) -> object:
        data = writer.write(value, walk, depth)
        if is_named and isinstance(data, dict):
            return {TYPE_KEY: (get_origin(cls) or cls).__name__, **data}
        walk.require(Check.COMPARE)  # Without a name, the reader has to guess the member.
        return data

    return Writer(frozenset(), write, writer.kept | writer.classes)


# Records.


class _Record:
    """Writes the values of a class that has fields."""

    def __init__(self, info: Any) -> None:
        self.cls: Any = get_origin(info.cls) or info.cls
        fields = fields_of(info)
        self._names = [field.name for field in fields]
        self._keys = [field.encode_name for field in fields]
        self._fields = fields
        self._is_model = is_model(self.cls)
        self._is_array = isinstance(info, inspect.NamedTupleType) or getattr(info, "array_like", False)
        self._tag = {} if getattr(info, "tag", None) is None else {info.tag_field: info.tag}
        self._runs_code = not self._is_model and _runs_code_when_read(self.cls, self._names)
        self._read = _reader_of(self.cls, self._names)
        self._required = {field.encode_name for field in fields if field.required}
        self._is_typed_dict = isinstance(info, inspect.TypedDictType)
        self._may_omit = False
        self._writers: list[Writer] = []

    def define(self, writers: list[Writer]) -> None:
        """Set the writers of the fields, which may refer to this record."""
        for field, writer in zip(self._fields, writers, strict=True):
            # With `note: str = None`, a reader would reject the default, so it is left out.
            omits_none = has_wrong_none(field) and not (self._is_array or self._is_model)
            # msgspec describes a default of `UNSET` as none at all.
            has_no_default = field.default is field.default_factory is msgspec.NODEFAULT
            if omits_none or field.default is msgspec.UNSET or (has_no_default and not field.required):
                self._may_omit = True
                omitted = None if omits_none else msgspec.UNSET
                writer = writer._replace(write=partial(_write_or_omit, omitted, writer.write))  # noqa: PLW2901
            self._writers.append(writer)

    def write(self, value: Any, walk: Walk, depth: int) -> object:
        """See `Write`."""
        if type(value) is not self.cls:
            return self._write_other(value, walk, depth)
        try:
            values = self._read(value)
        except AttributeError, KeyError:  # A field has no value.
            return _write_mismatch(value, walk, depth)
        if self._runs_code:
            walk.require(Check.REBUILD)
        elif self._is_model and len(value.__pydantic_fields_set__) < len(values):
            walk.has_unset_fields = True
        return self._assemble(_write_fields(values, self._writers, walk, depth))

    def _assemble(self, data: list[object]) -> object:
        if self._is_array:
            return [*self._tag.values(), *data]
        fields = dict(zip(self._keys, data))  # noqa: B905 - `strict` would slow this down
        if self._may_omit:
            fields = {key: each for key, each in fields.items() if each is not msgspec.UNSET}
        return self._tag | fields if self._tag else fields

    def _write_other(self, value: Any, walk: Walk, depth: int) -> object:
        if isinstance(value, _MAPPINGS) and not self._is_array:
            if not self._is_typed_dict:
                walk.convert()
            return self._write_mapping(value, walk, depth)
        if (
            self._is_array
            and type(value) in {list, tuple}
            and len(value) == len(self._keys)
            and not self._tag
        ):
            walk.convert()
            return _write_fields(value, self._writers, walk, depth)
        _refuse_subclass(value, self.cls)
        if is_same_class(type(value), self.cls) and all(hasattr(value, name) for name in self._names):
            walk.convert()  # The class was imported twice, or belongs to another version of the program.
            return self._assemble(_write_fields(field_values(value, self._names), self._writers, walk, depth))
        return _write_mismatch(value, walk, depth)

    def _write_mapping(self, value: Any, walk: Walk, depth: int) -> object:
        by_key = dict(zip(self._keys, self._writers, strict=True))
        if not self._required <= value.keys() <= by_key.keys():
            walk.convert()
        writers = [by_key.get(key, _MISMATCH) for key in value]
        return dict(zip(value, _write_fields([*value.values()], writers, walk, depth), strict=True))


_MISMATCH = Writer(frozenset(), _write_mismatch)


def _refuse_subclass(value: object, cls: type) -> None:
    if cls in type(value).__mro__ and not is_same_class(type(value), cls):
        raise TypeError(arrives_as_base(type(value), cls))


def _write_or_omit(default: object, write: Write, value: object, walk: Walk, depth: int) -> object:
    return msgspec.UNSET if value is default else write(value, walk, depth)


def _reader_of(cls: type, names: Sequence[str]) -> Callable[[Any], Sequence[object]]:
    """Return the function that gives the values of the fields of a record."""
    if issubclass(cls, msgspec.Struct):
        return msgspec.structs.astuple
    if issubclass(cls, tuple):
        return tuple
    if is_model(cls):  # An attribute may warn that it is deprecated.
        get = itemgetter(*names) if len(names) > 1 else lambda held: [held[name] for name in names]
        return lambda model: get(model.__dict__)
    return attrgetter(*names) if len(names) > 1 else lambda record: [getattr(record, name) for name in names]


def _runs_code_when_read(cls: type, names: Sequence[str]) -> bool:
    """Return whether building a record runs code of the user's, which may change or reject its fields."""
    if hasattr(cls, "__post_init__") or hasattr(cls, "__attrs_attrs__"):
        return True
    return dataclasses.is_dataclass(cls) and has_descriptors(cls, names)


def _model(cls: Any) -> Writer:
    """Return the writer of a pydantic model that is not itself a part of one."""

    def write(value: Any, walk: Walk, depth: int) -> object:
        if type(value) is dict and walk.is_stored:
            walk.convert()
            with suppress(ValueError):  # The reader says what is wrong.
                value = load_model(cls, value)
        if not is_model(type(value)):
            return _write_mismatch(value, walk, depth)
        _refuse_subclass(value, cls)
        plain = _plain_model_writer(cls)
        if plain is not None and type(value) is cls:
            walk.is_in_model = True
            walk.has_unset_fields = False
            try:
                data = plain(value, walk, depth)
            except NotPlain:
                pass
            else:
                walk.require(Check.DECODE)  # A field may have been changed to break a constraint.
                return with_unset_fields(data, value) if walk.has_unset_fields else data
            finally:
                walk.is_in_model = False
        return dump_model(cls, value, walk, depth)

    return Writer(frozenset(), write, frozenset({cls}))


@lru_cache(maxsize=1024)
def _plain_model_writer(cls: Any) -> Write | None:
    """Built on first use, because a model may refer to types that are defined later."""
    if not is_plain_model(cls):
        return None
    return _Builder(is_in_model=True).record(inspect.CustomType(cls)).write
