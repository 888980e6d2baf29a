"""Converts between Protobuf messages and plain data, with functions that are built once for each type.

A value is read as in Protobuf's JSON mapping, unless the topic's type declares the class that Protobuf has
for it. Source: https://protobuf.dev/programming-guides/json/.
"""

import math
import struct
from base64 import b64decode, b64encode
from collections.abc import Callable, Collection
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Any

import msgspec
lazy from google.protobuf import json_format, message_factory

from .shapes import NUMBERS, SCALARS, Shape

type Convert = Callable[[Any], Any]

_TIMESTAMP = "google.protobuf.Timestamp"
_DURATION = "google.protobuf.Duration"
_WRAPPERS = "google/protobuf/wrappers.proto"
_WITH_OWN_JSON = frozenset(
    f"google.protobuf.{name}"
    for name in ("Any", "Duration", "FieldMask", "ListValue", "Struct", "Timestamp", "Value")
)
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_SECOND = timedelta(seconds=1)
_FLOAT32 = struct.Struct("f")
_NOT_FINITE = {"nan": "NaN", "inf": "Infinity", "-inf": "-Infinity"}
_FROM_URL_SAFE = str.maketrans("-_", "+/")


def check_message(shape: Shape, message: Any, path: str, seen: set[tuple[Shape, object]]) -> None:
    """Raise `InvalidConfiguration` if no message of this descriptor can be read as the type."""
    if (shape, message) in seen or not shape.is_checkable():
        return
    seen.add((shape, message))
    found = f"the message {message.full_name}"
    if message.file.name == _WRAPPERS:
        _check_value(shape, message.fields_by_name["value"], path, seen)
    elif message.full_name == _TIMESTAMP:
        shape.check_kind({datetime, str}, path, found)
    elif message.full_name == _DURATION:
        shape.check_kind({timedelta, str}, path, found)
    elif message.full_name not in _WITH_OWN_JSON:
        shape.check_kind({dict}, path, found)
        fields = {_key_of(each, shape): each for each in message.fields}
        if not message.is_extendable:
            shape.check_required(fields, path, found)
        for key, field in fields.items():
            _check_field(shape.field(key), field, f"{path}.{key}", seen)


def _check_field(shape: Shape, field: Any, path: str, seen: set[tuple[Shape, object]]) -> None:
    if not shape.is_checkable():
        return
    if _is_map(field):
        shape.check_kind({dict}, path, f"the map {field.full_name}")
        key, value = field.message_type.fields
        _check_value(shape.keys(), key, path, seen)
        _check_value(shape.values(), value, path, seen)
    elif field.is_repeated:
        shape.check_kind({list}, path, f"the repeated field {field.full_name}")
        _check_value(shape.items(), field, path, seen)
    else:
        _check_value(shape, field, path, seen)


def _check_value(shape: Shape, field: Any, path: str, seen: set[tuple[Shape, object]]) -> None:
    if field.message_type is not None:
        check_message(shape, field.message_type, path, seen)
    elif shape.is_checkable():
        shape.check_kind(_readable(field), path, f"the field {field.full_name}")


def _readable(field: Any) -> Collection[type]:
    match field.cpp_type:
        case field.CPPTYPE_STRING:
            return {bytes, str} if field.type == field.TYPE_BYTES else SCALARS
        case field.CPPTYPE_ENUM:
            return {str, int}
        case field.CPPTYPE_BOOL:
            return {bool, str} if field.containing_type.GetOptions().map_entry else {bool}
        case field.CPPTYPE_INT64 | field.CPPTYPE_UINT64:
            return NUMBERS | {str}
    return NUMBERS | {str} if field.containing_type.GetOptions().map_entry else NUMBERS


def message_reader(shape: Shape, message: Any, built: dict[tuple[Shape, object], Convert]) -> Convert:
    """Return a function that turns a message of this descriptor into plain data for the type."""
    if (shape, message) in built:
        return built[shape, message]
    if message.file.name == _WRAPPERS:
        inner = _value_reader(shape, message.fields_by_name["value"], built) or _unchanged
        return lambda wrapper: inner(wrapper.value)
    if message.full_name == _TIMESTAMP and datetime in shape.kinds:
        return lambda value: _EPOCH + _read_duration(value)
    if message.full_name == _DURATION and timedelta in shape.kinds:
        return _read_duration
    if message.full_name in _WITH_OWN_JSON:
        return _as_json
    fields: list[tuple[str, str, bool, bool, Convert | None]] = []
    is_extendable = message.is_extendable

    def read(value: Any) -> object:
        plain = _extensions(value) if is_extendable else {}
        for name, key, has_presence, may_be_none, convert in fields:
            if has_presence and not value.HasField(name):
                if may_be_none:
                    plain[key] = None
            elif convert is None:
                plain[key] = getattr(value, name)
            else:
                plain[key] = convert(getattr(value, name))
        return plain

    built[shape, message] = read
    for field in message.fields:
        key = _key_of(field, shape)
        convert = _field_reader(shape.field(key), field, built)
        fields.append((field.name, key, field.has_presence, shape.is_none_if_absent(key), convert))
    return read


def _field_reader(shape: Shape, field: Any, built: dict[tuple[Shape, object], Convert]) -> Convert | None:
    if _is_map(field):
        key_field, value_field = field.message_type.fields
        read_key = _unchanged if shape.keys().kinds & {int, bool} else _text
        if key_field.type == key_field.TYPE_STRING:
            read_key = _unchanged
        read_value = _value_reader(shape.values(), value_field, built) or _unchanged
        return lambda entries: {read_key(key): read_value(entries[key]) for key in entries}
    if field.is_repeated:
        read_item = _value_reader(shape.items(), field, built)
        return list if read_item is None else lambda items: list(map(read_item, items))
    return _value_reader(shape, field, built)


def _value_reader(shape: Shape, field: Any, built: dict[tuple[Shape, object], Convert]) -> Convert | None:
    """Return the function that reads one value of a field, or None if the value needs no conversion."""
    match field.cpp_type:
        case field.CPPTYPE_MESSAGE:
            return message_reader(shape, field.message_type, built)
        case field.CPPTYPE_ENUM if field.enum_type.full_name == "google.protobuf.NullValue":
            return lambda _: None
        case field.CPPTYPE_ENUM if str in shape.kinds or int not in shape.kinds:
            names = {number: _json_name(each) for number, each in field.enum_type.values_by_number.items()}
            return lambda number: names.get(number, number)
        case field.CPPTYPE_STRING if field.type == field.TYPE_BYTES and bytes not in shape.kinds:
            return lambda data: b64encode(data).decode()
        case field.CPPTYPE_INT64 | field.CPPTYPE_UINT64 if int not in shape.kinds:
            return str
        case field.CPPTYPE_DOUBLE if float not in shape.kinds:
            return _json_number
        case field.CPPTYPE_FLOAT:
            return _shortest if float in shape.kinds else lambda number: _json_number(_shortest(number))
    return None


def _read_duration(value: Any) -> timedelta:
    return timedelta(0, value.seconds, value.nanos / 1000)


def _as_json(message: Any) -> Any:
    return json_format.MessageToDict(
        message, always_print_fields_with_no_presence=True, preserving_proto_field_name=True
    )


def _extensions(message: Any) -> dict[str, object]:
    if not any(field.is_extension for field, _ in message.ListFields()):
        return {}
    return {name: value for name, value in _as_json(message).items() if name.startswith("[")}


def _json_number(number: float) -> float | str:
    return number if math.isfinite(number) else _NOT_FINITE[str(number)]


def _shortest(number: float) -> float:
    """Return the number with the fewest digits that is the same 32-bit float."""
    for digits in (6, 7, 8, 9):
        rounded = float(f"{number:.{digits}g}")
        if _FLOAT32.unpack(_FLOAT32.pack(rounded))[0] == number:
            return rounded
    return number


def message_writer(message: Any, built: dict[object, Convert]) -> Convert:
    """Return a function that turns plain data into a message of this descriptor."""
    if message in built:
        return built[message]
    cls: Any = message_factory.GetMessageClass(message)
    if message.file.name == _WRAPPERS:
        inner = _value_writer(message.fields_by_name["value"], built)
        return lambda value: cls(value=inner(value))
    if message.full_name in _WITH_OWN_JSON:
        write_own = {_TIMESTAMP: _write_timestamp, _DURATION: _write_duration}
        return partial(write_own.get(message.full_name, _from_json), cls)
    fields: dict[str, tuple[str, Convert, bool]] = {}

    def write(plain: dict[str, object]) -> Any:
        if not fields.keys() >= plain.keys():  # The library writes an extension, or names the unknown field.
            result = write({key: value for key, value in plain.items() if key in fields})
            others = {key: value for key, value in plain.items() if key not in fields}
            return json_format.ParseDict(msgspec.to_builtins(others), result)
        arguments = {}
        for key, value in plain.items():
            name, convert, holds_null = fields[key]
            if value is not None or holds_null:
                try:
                    arguments[name] = convert(value)
                except (TypeError, ValueError, AttributeError, OverflowError) as error:
                    raise ValueError(f"`{key}`: {error}") from error
        try:
            return cls(**arguments)
        except TypeError, ValueError:
            _name_the_rejected(cls, arguments)
            raise

    built[message] = write
    for field in message.fields:
        held = field.message_type or field.enum_type
        holds_null = held is not None and held.full_name in {
            "google.protobuf.Value",
            "google.protobuf.NullValue",
        }
        entry = field.name, _field_writer(field, built), holds_null and not field.is_repeated
        fields.setdefault(field.json_name, entry)
        fields[field.name] = entry
    return write


def _name_the_rejected(cls: Any, arguments: dict[str, object]) -> None:
    """Raise a `ValueError` that names the field whose value a message rejects."""
    for name, value in arguments.items():
        try:
            cls(**{name: value})
        except (TypeError, ValueError) as error:
            raise ValueError(f"`{name}`: {error}") from error


def _field_writer(field: Any, built: dict[object, Convert]) -> Convert:
    if _is_map(field):
        write_key, write_value = (_value_writer(each, built) for each in field.message_type.fields)
        return lambda entries: {write_key(key): write_value(value) for key, value in entries.items()}
    write = _value_writer(field, built)
    return (lambda items: list(map(write, items))) if field.is_repeated else write


def _value_writer(field: Any, built: dict[object, Convert]) -> Convert:
    match field.cpp_type:
        case field.CPPTYPE_MESSAGE:
            return message_writer(field.message_type, built)
        case field.CPPTYPE_ENUM:
            numbers: dict[object, int] = {None: 0}
            numbers |= {_json_name(each): each.number for each in field.enum_type.values}
            numbers |= {each.name: each.number for each in field.enum_type.values}
            return lambda value: numbers[value] if value in numbers else _enum_number(value, field)
        case field.CPPTYPE_STRING:
            return _bytes if field.type == field.TYPE_BYTES else _text
        case field.CPPTYPE_BOOL:
            return lambda value: {"true": True, "false": False}.get(value, value)
        case field.CPPTYPE_DOUBLE | field.CPPTYPE_FLOAT:
            return float
    return _integer


def _enum_number(value: object, field: Any) -> int:
    if not isinstance(value, int):
        raise ValueError(f"the enum {field.enum_type.full_name} has no value {value!r:.60}")
    return int(value)


def _integer(value: Any) -> int:
    try:
        return int(value)
    except ValueError:  # A `Decimal` such as 5.0 arrives as text.
        return int(float(value))


def _text(value: object) -> str:
    if type(value) is str:
        return value
    return msgspec.json.encode(value).decode().strip('"')


def _bytes(value: Any) -> bytes:
    if isinstance(value, str):
        return b64decode(value.translate(_FROM_URL_SAFE) + "==")
    return memoryview(value).tobytes()


def _write_timestamp(cls: Any, value: object) -> object:
    if not isinstance(value, datetime):
        return _from_json(cls, value)
    if value.utcoffset() is None:
        raise ValueError(f"a Timestamp requires a time zone, got {value}")
    since = value - _EPOCH
    return cls(seconds=since // _SECOND, nanos=since.microseconds * 1000)


def _write_duration(cls: Any, value: object) -> object:
    if not isinstance(value, timedelta):
        return _from_json(cls, value)
    duration = cls()
    duration.FromTimedelta(value)
    return duration


def _from_json(cls: Any, value: object) -> object:
    return json_format.ParseDict(msgspec.to_builtins(value, str_keys=True), cls())


def _unchanged(value: object) -> object:
    return value


def _is_map(field: Any) -> bool:
    return field.message_type is not None and bool(field.message_type.GetOptions().map_entry)


def _key_of(field: Any, shape: Shape) -> str:
    """Return the name under which the type has a field: that in the `.proto` file, or that in JSON."""
    is_renamed = shape.has_field(field.json_name) and not shape.has_field(field.name)
    return str(field.json_name if is_renamed else field.name)


def _json_name(value: Any) -> str:
    """Return the name of an enum's value in JSON, which an option may set."""
    for option, setting in value.GetOptions().ListFields():
        if option.full_name == "pb.enumvalue.json":
            return str(setting.string)
    return str(value.name)
