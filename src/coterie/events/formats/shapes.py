"""`Shape`: what a topic's type allows at one place in an event, for comparison with a schema."""

from collections.abc import Collection, Iterable, Iterator
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from types import NoneType
from typing import Any
from uuid import UUID

from msgspec import NODEFAULT, inspect

from coterie._core.codec.descriptions import DICTS, LISTS, fields_of, is_model
from coterie._core.codec.hooks import type_name
from coterie.errors import InvalidConfiguration

NUMBERS = frozenset[type]({int, float, bool, Decimal, datetime, timedelta})
"""The kinds of values that can be read from a number."""
SCALARS = NUMBERS | {str, bytes, date, time, UUID}
"""The kinds of values that can be read from a string."""

_ANY = inspect.AnyType()
_KINDS: dict[type, type] = {
    inspect.NoneType: NoneType,
    inspect.BoolType: bool,
    inspect.IntType: int,
    inspect.FloatType: float,
    inspect.StrType: str,
    inspect.BytesType: bytes,
    inspect.ByteArrayType: bytes,
    inspect.MemoryViewType: bytes,
    inspect.DecimalType: Decimal,
    inspect.DateTimeType: datetime,
    inspect.DateType: date,
    inspect.TimeType: time,
    inspect.TimeDeltaType: timedelta,
    inspect.UUIDType: UUID,
    **dict.fromkeys((*LISTS, inspect.TupleType, inspect.NamedTupleType), list),
    **dict.fromkeys((*DICTS, inspect.DataclassType, inspect.StructType, inspect.TypedDictType), dict),
}


class Shape:
    """The members of a type, seen together. Shapes of the same members are equal, which ends recursion."""

    def __init__(self, types: Iterable[inspect.Type]) -> None:
        members = {id(each): each for tp in types for each in _members(tp)} or {id(_ANY): _ANY}
        self._ids = frozenset(members)
        self._members: list[Any] = list(members.values())
        self.kinds: frozenset[type] = frozenset(kind for each in self._members for kind in _kinds(each))
        """The classes of the values as plain data. A record is a `dict`. `object` stands for any class."""

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Shape) and self._ids == other._ids

    def __hash__(self) -> int:
        return hash(self._ids)

    def items(self) -> Shape:
        """Return the shape of the items of a list."""
        types = []
        for each in self._members:
            if isinstance(each, LISTS):
                types.append(each.item_type)
            elif isinstance(each, inspect.TupleType):
                types += each.item_types
            elif list in _kinds(each):
                types += [field.type for field in fields_of(each)]
        return Shape(types)

    def keys(self) -> Shape:
        """Return the shape of the keys of a dict."""
        return Shape(each.key_type for each in self._members if isinstance(each, DICTS))

    def values(self) -> Shape:
        """Return the shape of the values of a dict, or of all fields of a record."""
        return Shape([*self._value_types(), *(each.type for each in self.fields())])

    def field(self, name: str) -> Shape:
        """Return the shape of the field that has this name in the data."""
        return Shape([*self._value_types(), *(each.type for each in self._named(name))])

    def attribute(self, name: object) -> Shape:
        """Return the shape of the field that has this name in Python."""
        return Shape([*self._value_types(), *(each.type for each in self.fields() if each.name == name)])

    def fields(self) -> list[inspect.Field]:
        """Return the fields of all records."""
        return [field for each in self._records() for field in fields_of(each)]

    def has_field(self, name: str) -> bool:
        """Return whether a record has a field of this name in the data."""
        return bool(self._named(name))

    def is_none_if_absent(self, name: str) -> bool:
        """Return whether a field allows None, and has no other way to be absent, such as `UNSET`."""
        for record in self._records():
            for field in fields_of(record):
                if field.encode_name == name and NoneType in Shape([field.type]).kinds:
                    has_default = field.default is not NODEFAULT or field.default_factory is not NODEFAULT
                    return field.required or has_default or is_model(record.cls)
        return False

    def is_checkable(self) -> bool:
        """Return whether the type alone says what can be read. A model's validators may accept more."""
        return object not in self.kinds and not any(_has_validators(each) for each in self._records())

    def check_kind(self, readable: Collection[type], path: str, found: str) -> None:
        """Raise `InvalidConfiguration` unless a kind is `readable` from `found`, a part of a schema."""
        kinds = self.kinds - {NoneType}
        if kinds and kinds.isdisjoint(readable):
            declared = " | ".join(type_name(getattr(each, "cls", _kinds(each)[0])) for each in self._members)
            raise InvalidConfiguration(f"`{path}` has the type {declared}, which {found} cannot carry")

    def check_required(self, names: Collection[str], path: str, found: str) -> None:
        """Raise `InvalidConfiguration` if every record requires a field that is not among `names`."""
        lacking = [
            [field.name for field in fields_of(each) if field.required and field.encode_name not in names]
            for each in self._members
            if dict in _kinds(each)
        ]
        if lacking and all(lacking):
            raise InvalidConfiguration(f"`{path}.{lacking[0][0]}` is required, but {found} has no such field")

    def _records(self) -> list[Any]:
        return [each for each in self._members if dict in _kinds(each) and not isinstance(each, DICTS)]

    def _named(self, name: str) -> list[inspect.Field]:
        return [each for each in self.fields() if each.encode_name == name]

    def _value_types(self) -> list[inspect.Type]:
        return [each.value_type for each in self._members if isinstance(each, DICTS)]


def _members(tp: inspect.Type) -> Iterator[inspect.Type]:
    if isinstance(tp, inspect.UnionType):
        for each in tp.types:
            yield from _members(each)
    elif isinstance(tp, inspect.Metadata):
        yield from _members(tp.type)
    elif getattr(getattr(tp, "cls", None), "__pydantic_root_model__", False):
        roots = fields_of(tp)
        yield from _members(roots[0].type if roots and not _has_validators(tp) else _ANY)
    else:
        yield tp


def _kinds(tp: inspect.Type) -> list[type]:
    if isinstance(tp, inspect.EnumType):
        return [type(each.value) for each in tp.cls] or [object]
    if isinstance(tp, inspect.LiteralType):
        return [type(each) for each in tp.values]
    if isinstance(tp, inspect.StructType) and tp.array_like:
        return [list]
    if isinstance(tp, inspect.CustomType) and is_model(tp.cls):
        return [dict]
    return [_KINDS.get(type(tp), object)]


def _has_validators(record: Any) -> bool:
    """Return whether a record is a pydantic model that may convert or rename what it reads."""
    if not is_model(record.cls):
        return False
    decorators = record.cls.__pydantic_decorators__
    fields = record.cls.model_fields.values()
    return bool(
        decorators.field_validators
        or decorators.model_validators
        or decorators.validators
        or decorators.root_validators
        or any(each.metadata or each.validation_alias for each in fields)
    )
