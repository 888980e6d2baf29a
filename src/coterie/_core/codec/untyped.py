"""Writes a value whose annotation is `Any`: a standard type is kept, and any other class is refused."""

import dataclasses
import datetime as dt
import enum
from collections import deque
from collections.abc import Iterable, Mapping
from typing import Any
from uuid import UUID

import msgspec

from . import tags
from .columns import PLAIN
from .conversions import Conversion, conversion_named, conversion_of
from .descriptions import is_model
from .foreign import scalar_type, to_scalar
from .hooks import AsKey, encode_hook, type_name, unsupported
from .shapes import MAX_OWN_DEPTH, too_deep
from .walks import Check, Walk

FIXED_SIZE: frozenset[type] = frozenset({int, bool, float, type(None)})
DATETIME: frozenset[type] = frozenset({tags.AS_ISO_TEXT[1]})
"""It is in a set, because freezegun replaces the class wherever a module holds it directly."""
_TIME: Any = tags.AS_ISO_TEXT[2]
_ONLY_STR = frozenset({str})
_NO_OFFSET = dt.timedelta()
_TEXTS = frozenset({str, bytes, bytearray, memoryview, msgspec.Raw})
_SCALARS = frozenset({*tags.AS_MSGSPEC_WRITES, *tags.AS_ISO_TEXT, *tags.AS_TEXT})
_NEW_SCALARS = frozenset(cls for cls in tags.AS_TEXT if cls.__name__ in {"Fraction", "complex"})
_BASES: dict[type, Any] = {str: str.__str__, int: int.__int__, float: float.__float__, bytes: bytes.__bytes__}


def write_any(value: Any, walk: Walk, depth: int) -> object:
    """Return the data to encode for `value`. See `Write`."""
    cls = type(value)
    if cls is dict:
        items = value.values()
    elif cls is list or cls is tuple:
        items = value
    else:
        return _write_other(value, walk, depth)
    if depth > MAX_OWN_DEPTH:
        raise too_deep(MAX_OWN_DEPTH)
    size = len(value)
    changed: dict[int, object] | None = None
    for item in items:  # Most containers hold plain data, and need no copy.
        kind = type(item)
        if kind is str:
            size += len(item)
        elif kind not in FIXED_SIZE and (data := write_any(item, walk, depth + 1)) is not item:
            if changed is None:
                changed = {}
            changed[id(item)] = data
    if changed is not None:
        items = [changed.get(id(item), item) for item in items]
    if cls is not dict:
        walk.spend(size, depth)
        return items
    if _ONLY_STR.issuperset(map(type, value)):
        walk.spend(size + sum(map(len, value)), depth)
        return value if changed is None else dict(zip(value, items, strict=True))
    walk.spend(size, depth)
    return dict(zip(_write_keys(value, walk, depth), items, strict=True))


def _write_keys(keys: Iterable[object], walk: Walk, depth: int) -> list[object]:
    return [as_key(write_any(key, walk, depth + 1)) for key in keys]


def as_key(data: object) -> object:
    """Return data that a writer has prepared in a form that can be the key of a mapping."""
    return data if type(data) in PLAIN else AsKey(data)


def _write_other(value: Any, walk: Walk, depth: int) -> object:
    cls: Any = type(value)
    if cls in FIXED_SIZE:
        return value
    if cls in _TEXTS:
        walk.spend(len(value), depth)
        return value
    if cls in DATETIME and value.utcoffset() == _NO_OFFSET:
        return value
    if cls in _SCALARS:
        return _write_scalar(value, walk, depth)
    if cls in {set, frozenset, deque}:
        return _write_collection(value, walk, depth)
    if (conversion := conversion_of(cls)) is not None:
        return _write_converted(value, conversion, walk, depth)
    if cls is msgspec.msgpack.Ext and value.code != tags.CODE:
        return value
    if walk.is_in_dump:
        return write_unchecked(value)
    if tags.is_of_pydantic(cls):
        data = write_any(encode_hook(value), walk, depth)
        return tags.tag(cls.__name__, data) if walk.may_tag(cls, has_older_form=True) else data
    return write_any(_as_standard(value), walk, depth)


def _write_scalar(value: Any, walk: Walk, depth: int) -> object:
    cls = type(value)
    data = value
    has_older_form = cls not in _NEW_SCALARS
    if cls in tags.AS_ISO_TEXT:
        if cls is _TIME and value.tzinfo is not None and value.utcoffset() is None:
            raise TypeError(f"a time would arrive without its zone, {value.tzinfo}; send the zone separately")
        has_older_form = cls not in DATETIME or value.utcoffset() is None
        data = value.isoformat()
    elif cls in tags.AS_TEXT:
        data = str(value)
    if not walk.may_tag(cls, has_older_form=has_older_form):
        return value
    written = tags.tag(cls.__name__, data)
    walk.spend(memoryview(written.data).nbytes, depth)
    return written


def _write_collection(value: Any, walk: Walk, depth: int) -> object:
    cls = type(value)
    items: Any = write_any(list(value), walk, depth)
    if not walk.may_tag(cls, has_older_form=True):
        return items
    return tags.tag(cls.__name__, items if cls is deque else dict.fromkeys(map(as_key, items)))


def _write_converted(value: Any, conversion: Conversion, walk: Walk, depth: int) -> object:
    name = conversion.name
    if conversion_named(name) is not conversion:
        raise needs_annotation(conversion.cls)
    walk.may_tag(conversion.cls, has_older_form=False)
    if not conversion.is_exact:
        walk.require(Check.COMPARE)
    return tags.tag(tags.CONVERTED + name, walk.write_as(conversion.stored, conversion.dump(value), depth))


def as_base_class(value: Any) -> Any:
    """Return the standard scalar that equals an instance of a subclass, or a scalar of numpy or freezegun.

    Any other value is returned as it is.
    """
    cls = type(value)
    for base, convert in _BASES.items():
        if isinstance(value, base):
            return value if cls is bool else convert(value)
    if isinstance(value, UUID):  # As asyncpg returns it.
        return value if cls is UUID else UUID(int=value.int)
    if scalar_type(cls) not in {None, str}:
        return to_scalar(value)
    return value


def _as_standard(value: Any) -> object:
    """Return the standard value that `value` may arrive as. Raises `TypeError` if something would be lost."""
    cls = type(value)
    if isinstance(value, Mapping):
        return dict(value)
    if isinstance(value, (list, tuple)) and not hasattr(cls, "_fields"):
        return list(value)
    if isinstance(value, (set, frozenset)):
        return set(value) if isinstance(value, set) else frozenset(value)
    if (base := as_base_class(value)) is not value:
        return base
    raise needs_annotation(cls) if _can_be_annotated(cls) else unsupported(cls)


def _can_be_annotated(cls: type) -> bool:
    is_record = dataclasses.is_dataclass(cls) or hasattr(cls, "__attrs_attrs__") or is_model(cls)
    return is_record or issubclass(cls, (enum.Enum, msgspec.Struct, tuple)) or bool(scalar_type(cls))


def needs_annotation(cls: type) -> TypeError:
    """Return the error for an instance of a class that only an annotation can restore."""
    name = type_name(cls)
    return TypeError(
        f"a {name} would lose its type where the annotation is Any or missing; annotate it as {name}"
    )


def write_unchecked(value: Any) -> object:
    """Return the data for a value that its reader will convert. The caller must compare the result."""
    cls = type(value)
    if cls in PLAIN:
        return value
    if isinstance(value, Mapping):
        return {as_key(write_unchecked(key)): write_unchecked(held) for key, held in value.items()}
    if isinstance(value, (list, tuple, set, frozenset, deque)):
        return [write_unchecked(item) for item in value]
    if cls not in DATETIME and scalar_type(cls) in DATETIME:
        value = to_scalar(value)
    return with_offset(value) if type(value) in DATETIME else value


def with_offset(moment: dt.datetime) -> object:
    """Return the data for a `datetime`. A timestamp has no offset, so a local time becomes RFC 3339 text."""
    offset = moment.utcoffset()
    return moment.isoformat() if offset and is_whole_minutes(offset) else moment


def is_whole_minutes(offset: dt.timedelta) -> bool:
    """Return whether RFC 3339 can express an offset."""
    return not (offset.seconds % 60 or offset.microseconds)
