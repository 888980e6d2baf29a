"""Converts the values for which a topic's type and an Avro schema have different classes.

The functions are built once for each type and schema, and visit only the fields that may need them.
"""

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from functools import partial
from types import NoneType
from typing import Any
from uuid import UUID

import msgspec

from .shapes import NUMBERS, SCALARS, Shape

type Convert = Callable[[Any], Any]
type _Table = dict[type, Convert]
"""The conversion of a value, by its class."""

NATIVE = (bytes, bytearray, date, datetime, Decimal, time)
"""The classes that fastavro converts by itself, if the schema has the matching logical type."""

_MILLI = timedelta(milliseconds=1)
_MICRO = timedelta(microseconds=1)
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_LOCAL_EPOCH = _EPOCH.replace(tzinfo=None)


def _since_midnight(value: time) -> timedelta:
    return datetime.combine(_LOCAL_EPOCH, value) - _LOCAL_EPOCH


_LOGICAL: dict[tuple[str, str], tuple[type, dict[type, Convert]]] = {
    ("long", "timestamp-millis"): (datetime, {int: lambda value: (value - _EPOCH) // _MILLI}),
    ("long", "timestamp-micros"): (datetime, {int: lambda value: (value - _EPOCH) // _MICRO}),
    ("long", "local-timestamp-millis"): (datetime, {int: lambda value: (value - _LOCAL_EPOCH) // _MILLI}),
    ("long", "local-timestamp-micros"): (datetime, {int: lambda value: (value - _LOCAL_EPOCH) // _MICRO}),
    ("int", "date"): (date, {int: lambda value: (value - _EPOCH.date()).days, str: date.isoformat}),
    ("int", "time-millis"): (time, {int: lambda value: _since_midnight(value) // _MILLI}),
    ("long", "time-micros"): (time, {int: lambda value: _since_midnight(value) // _MICRO}),
    ("bytes", "decimal"): (Decimal, {float: float}),
    ("fixed", "decimal"): (Decimal, {float: float}),
    ("string", "uuid"): (UUID, {str: str}),
    ("fixed", "uuid"): (UUID, {str: str, bytes: lambda value: value.bytes}),
    ("fixed", "duration"): (timedelta, {}),
}
"""For each logical type, the class that fastavro reads, and the conversions from that to other classes."""
_READABLE: dict[str, Collection[type]] = {
    "null": (),
    "boolean": {bool},
    "string": SCALARS,
    "enum": SCALARS,
    "array": {list},
    **dict.fromkeys(("int", "long", "float", "double"), NUMBERS),
    **dict.fromkeys(("bytes", "fixed"), (bytes, UUID)),
    **dict.fromkeys(("record", "error", "map"), (dict,)),
}


class Branches:
    """The branches of a parsed schema, seen together. `named` has the schemas that it refers to by name."""

    def __init__(self, schemas: Iterable[Any], named: Mapping[str, Any]) -> None:
        self._named = named
        self._all = list({id(each): each for each in self._flattened(schemas)}.values())
        self._records = [each for each in self._all if _type_of(each) in {"record", "error"}]
        self.key: frozenset[int] = frozenset(map(id, self._all))
        self.logical: list[tuple[type, dict[type, Convert]]] = [
            _LOGICAL[name] for name in map(_names_of, self._all) if name in _LOGICAL
        ]
        self.plain: set[str] = {_type_of(each) for each in self._all if _names_of(each) not in _LOGICAL}
        """The types of the branches without a known logical type."""
        self.field_names: list[str] = [field["name"] for each in self._records for field in each["fields"]]

    def __str__(self) -> str:
        return "Avro's " + " or ".join(logical or name for name, logical in map(_names_of, self._all))

    def items(self) -> Branches:
        """Return the branches of the items of arrays."""
        return Branches(self._parts("array", "items"), self._named)

    def values(self) -> Branches:
        """Return the branches of the values of maps."""
        return Branches(self._parts("map", "values"), self._named)

    def field(self, name: str) -> Branches:
        """Return the branches of a field of records, or of an entry of maps."""
        types = [field["type"] for each in self._records for field in each["fields"] if field["name"] == name]
        return Branches([*types, *self._parts("map", "values")], self._named)

    def _parts(self, kind: str, part: str) -> list[object]:
        return [each[part] for each in self._all if _type_of(each) == kind]

    def _flattened(self, schemas: Iterable[Any]) -> Iterator[Any]:
        for each in schemas:
            if isinstance(each, list):
                yield from self._flattened(each)
            else:
                yield self._named.get(_type_of(each), each)


def _type_of(schema: Any) -> str:
    return schema if isinstance(schema, str) else str(schema["type"])


def _names_of(schema: Any) -> tuple[str, str]:
    return _type_of(schema), "" if isinstance(schema, str) else str(schema.get("logicalType", ""))


def check_schema(shape: Shape, branches: Branches, path: str, seen: set[object]) -> None:
    """Raise `InvalidConfiguration` if no value of the schema can be read as the type."""
    if (shape, branches.key) in seen or not branches.key or not shape.is_checkable():
        return
    seen.add((shape, branches.key))
    readable = {kind for name in branches.plain for kind in _READABLE.get(name, ())}
    readable |= {kind for cls, others in branches.logical for kind in (cls, *others)}
    if branches.plain != {"null"} or branches.logical or NoneType not in shape.kinds:
        shape.check_kind(readable, path, str(branches))
    check_schema(shape.items(), branches.items(), path, seen)
    if "map" in branches.plain:
        check_schema(shape.values(), branches.values(), path, seen)
        if shape.keys().is_checkable():
            shape.keys().check_kind(SCALARS, path, "the key of an Avro map")
    elif branches.field_names:
        shape.check_required(branches.field_names, path, "the Avro schema")
        for name in branches.field_names:
            check_schema(shape.field(name), branches.field(name), f"{path}.{name}", seen)


def reader(shape: Shape, branches: Branches) -> Convert | None:
    """Return a function that prepares what fastavro has read for the type. None if nothing is needed."""
    return _converter(shape, branches, _for_reading, {})


def writer(shape: Shape, branches: Branches) -> Convert | None:
    """Return a function that prepares plain data of the type for fastavro. None if nothing is needed."""
    return _converter(shape, branches, _for_writing, {})


def _for_reading(shape: Shape, branches: Branches) -> _Table:
    table: _Table = {}
    for cls, others in branches.logical:
        wanted = [convert for kind, convert in others.items() if kind in shape.kinds]
        if wanted and shape.kinds.isdisjoint({cls, object}):
            table[cls] = wanted[0]
    return table


def _for_writing(shape: Shape, branches: Branches) -> _Table:
    """`UUID` and `timedelta` arrive as text, because they are not `NATIVE`."""
    table: _Table = {}
    native = {cls for cls, _ in branches.logical}
    if not branches.plain.isdisjoint({"bytes", "fixed"}):
        native |= {bytes, bytearray}
    if "string" in branches.plain and not shape.kinds.isdisjoint({object, *NATIVE}):
        table |= {cls: msgspec.to_builtins for cls in NATIVE if cls not in native}
    if branches.plain.isdisjoint({"string", "enum"}):
        if UUID in native:
            table[str] = UUID
        elif timedelta in native:
            table[str] = partial(msgspec.convert, type=timedelta)
        elif bytes in native and UUID in shape.kinds:
            table[str] = lambda text: UUID(text).bytes
    has_floats = not branches.plain.isdisjoint({"float", "double"})
    if Decimal in native and float in shape.kinds and not has_floats:
        table[float] = lambda value: Decimal(str(value))
    if Decimal not in native and Decimal in shape.kinds and has_floats:
        table.setdefault(Decimal, float)
    return table


def _converter(
    shape: Shape,
    branches: Branches,
    scalars: Callable[[Shape, Branches], _Table],
    built: dict[object, Convert | None],
) -> Convert | None:
    key = shape, branches.key
    if key in built or not branches.key:
        return built.get(key)
    table = scalars(shape, branches)

    def convert(value: object) -> object:
        found = table.get(type(value))
        return value if found is None else found(value)

    built[key] = convert
    if item := _converter(shape.items(), branches.items(), scalars, built):
        table[list] = table[tuple] = lambda items: list(map(item, items))
    fields = {
        name: field
        for name in branches.field_names
        if (field := _converter(shape.field(name), branches.field(name), scalars, built))
    }
    if other := _converter(shape.values(), branches.values(), scalars, built):
        table[dict] = lambda plain: {name: fields.get(name, other)(each) for name, each in plain.items()}
    elif fields:
        table[dict] = partial(_convert_fields, fields)
    built[key] = convert if table else None
    return built[key]


def _convert_fields(fields: Mapping[str, Convert], plain: dict[str, object]) -> object:
    for name, convert in fields.items():
        if name in plain:
            plain[name] = convert(plain[name])
    return plain
