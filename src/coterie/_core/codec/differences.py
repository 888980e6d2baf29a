"""Compares a value with the copy that a reader would get, by content and type.

These differences are harmless, and do not count:

- A subclass of a standard type arrives as that type, and an `int` or a `float` as an equal number.
- A collection arrives as the declared kind of collection, and a `datetime` with only the offset of its zone.
- Plain data arrives as the richer type that is declared for it, such as text as a `UUID`.
"""

import dataclasses
import datetime as dt
import reprlib
from collections import deque
from collections.abc import Iterable, Mapping
from contextlib import suppress
from decimal import Decimal
from functools import lru_cache
from typing import Any, NamedTuple

import msgspec

from .columns import PLAIN
from .conversions import conversion_of
from .descriptions import is_model
from .foreign import scalar_type, unfrozen
from .hooks import UNENCODABLE, type_name
from .untyped import as_base_class

_SEQUENCES = (list, tuple, deque)
_SETS = (set, frozenset)
_COLLECTIONS = (*_SEQUENCES, *_SETS)
_MAPPINGS = (dict, frozendict)
_BINARY = (bytes, bytearray, memoryview)
_NUMBERS = (int, float, Decimal)
_TIMES: tuple[type[Any], ...] = (unfrozen(dt.datetime) or dt.datetime, dt.time)
_ABSENT = msgspec.UNSET
_show = reprlib.Repr(maxstring=60, maxother=120).repr


class Difference(NamedTuple):
    """A part of a value, and what a reader would get in its place."""

    sent: object
    read: object
    path: str = ""
    owner: type | None = None
    """The class of the innermost record that holds the part."""

    def within(self, step: str, owner: type | None = None) -> Difference:
        """Return this difference as seen from the container of the part."""
        return Difference(self.sent, self.read, step + self.path, self.owner or owner)

    def explain(self) -> str:
        """Return a sentence that names the cause. It shows no values, because those may be secret."""
        sent, read = type(self.sent), type(self.read)
        where = f" - at `${self.path}`" if self.path else ""
        given = type_name(sent)
        if self.read is _ABSENT:
            owner = "the value" if self.owner is None else f"a {type_name(self.owner)}"
            return f"{owner} would arrive without {self.path.rpartition('.')[2]!r}; declare it there{where}"
        if sent is not read and issubclass(sent, read):
            return arrives_as_base(sent, read) + where
        if self.owner is not None and is_model(self.owner):
            return (
                f"`{type_name(self.owner)}{self.path}` would not arrive as it was sent: it may be private, "
                "excluded, changed by a validator, or of a type that its annotation does not identify"
            )
        if sent is not read:
            return (
                f"a {given} would arrive as a {type_name(read)}; convert it, or annotate it as {given}{where}"
            )
        if zone := _lost_zone(self.sent, self.read):
            return f"a {given} would arrive without its zone, {zone}; use an offset of whole minutes{where}"
        if self.owner is not None and hasattr(self.owner, "__post_init__"):
            return (
                f"each reader runs `{type_name(self.owner)}.__post_init__` again, which would change the "
                "value; convert in a class method, make a derived field a property, and normalize what you "
                f"assign later{where}"
            )
        return f"a {given} would arrive with another value{where}"

    def show(self, root: str) -> str:
        """Return a sentence with both values. `root` names the whole value."""
        return f"`{root}{self.path}` is {_show(self.sent)}, but would be read back as {_show(self.read)}"


def find_difference(sent: Any, read: Any, *, is_foreign: bool = False) -> Difference | None:
    """Return the first difference that matters, or None.

    A format that `is_foreign` has been chosen for other programs. It may store a moment in UTC, and a
    subclass as its base. It leaves out what a class excludes from its data or from comparisons.
    """
    return _Comparison(is_foreign, keeps_sets=is_foreign or is_model(type(read))).find(sent, read)


class _Comparison:
    """With `keeps_sets`, no writer has vouched for the parts under `Any`, so a set must not become a list."""

    def __init__(self, is_foreign: bool, *, keeps_sets: bool) -> None:
        self._keeps_sets = keeps_sets
        self._is_foreign = is_foreign

    def find(self, sent: Any, read: Any) -> Difference | None:
        cls: Any = type(read)
        if cls in PLAIN and type(sent) is cls and sent == read:
            return None
        if _field_names(cls) is not None:
            return self._in_record(sent, read)
        if isinstance(read, _MAPPINGS) and isinstance(sent, Mapping):
            return self._in_mapping(sent, read)
        if isinstance(read, _COLLECTIONS) and isinstance(sent, _COLLECTIONS) and not hasattr(sent, "_fields"):
            return self._in_collection(sent, read)
        if cls is tuple and isinstance(sent, tuple):
            return self._in_collection(sent, read)
        return None if self._is_same(sent, read) else Difference(sent, read)

    def _in_record(self, sent: Any, read: Any) -> Difference | None:
        cls = type(read)
        if not (is_same_class(type(sent), cls) or (self._is_foreign and isinstance(sent, cls))):
            return self._in_converted_record(sent, read)
        copies = self._fields(read)
        fields = self._fields(sent)
        for name, held in fields.items():
            copy = copies.get(name, _ABSENT)
            if type(held) in PLAIN and type(held) is type(copy) and held == copy:
                continue
            if (found := self.find(held, copy)) is not None:
                return found.within(f".{name}", cls)
        if is_model(cls) and not self._is_foreign and sent.model_fields_set != read.model_fields_set:
            return Difference(sent, read, "", cls)
        return None

    def _in_converted_record(self, sent: Any, read: Any) -> Difference | None:
        cls = type(read)
        if isinstance(read, tuple) and type(sent) in {list, tuple}:
            return self._in_collection(sent, read[: len(sent)])
        if is_model(cls) and type(sent) in {dict, frozendict, list, *PLAIN}:
            return None  # Parsing plain data is what a model is for.
        if not isinstance(sent, Mapping):
            return Difference(sent, read)
        copies = self._fields(read)
        if isinstance(read, msgspec.Struct):
            copies = dict(zip(read.__struct_encode_fields__, copies.values(), strict=True))
            copies[read.__struct_config__.tag_field] = read.__struct_config__.tag
        for name, held in sent.items():
            if name != "$type" and (found := self.find(held, copies.get(name, _ABSENT))) is not None:
                return found.within(f".{name}", cls)
        return None

    def _fields(self, record: Any) -> dict[Any, object]:
        cls: Any = type(record)
        if is_model(cls):
            return _written_fields(record) if self._is_foreign else _all_fields(record)
        names = _field_names(cls) or ()
        if self._is_foreign and dataclasses.is_dataclass(cls):
            names = tuple(each.name for each in dataclasses.fields(cls) if each.compare)
        if isinstance(record, msgspec.Struct):
            return msgspec.structs.asdict(record)
        return {name: getattr(record, name, _ABSENT) for name in names}

    def _in_mapping(self, sent: Mapping[Any, object], read: Mapping[Any, object]) -> Difference | None:
        is_in_order = len(sent) == len(read) and not any(map(self.find, sent, read, strict=True))
        copies: Iterable[object] = read.values() if is_in_order else (read.get(key, _ABSENT) for key in sent)
        for (key, held), copy in zip(sent.items(), copies, strict=True):
            if (found := self.find(held, copy)) is not None:
                return found.within(f".{key}", dict if copy is _ABSENT else None)
        return None if len(sent) == len(read) else Difference(sent, read)

    def _in_collection(self, sent: Any, read: Any) -> Difference | None:
        if isinstance(read, _SETS):
            return None if self._has_same_members(sent, read) else Difference(sent, read)
        is_flattened = self._keeps_sets and isinstance(sent, (*_SETS, deque)) and type(read) is list
        if is_flattened or len(sent) != len(read):
            return Difference(sent, read)
        for index, (item, copy) in enumerate(zip(sent, read, strict=True)):
            if (found := self.find(item, copy)) is not None:
                return found.within(f"[{index}]")
        return None

    def _has_same_members(self, sent: Any, read: Any) -> bool:
        if isinstance(sent, _SETS) and len(sent) != len(read):
            return False
        # Hashes miss NaN, converted members and classes with `eq=False`, but their data is alike.
        by_data: dict[bytes, list[object]] = {}
        for copy in read:
            by_data.setdefault(_data_of(copy), []).append(copy)
        for member in sent:
            alike = by_data.get(_data_of(member), read)
            if all(self.find(member, copy) for copy in alike):
                return False
        return True

    def _is_same(self, sent: Any, read: Any) -> bool:
        """Compare two values that have no parts."""
        if (conversion := conversion_of(type(read))) is not None:
            if type(sent) is not type(read) and conversion_of(type(sent)) is None:
                return not isinstance(sent, type(read)) and not self.find(sent, conversion.dump(read))
            return not self.find(conversion.dump(sent), conversion.dump(read)) and (
                conversion.is_exact or self._is_same_object(sent, read)
            )
        if type(sent) is not type(read):
            sent, read = as_base_class(sent), _without_numpy(read)
        if type(sent) is not type(read):
            return _is_conversion(sent, read)
        if isinstance(sent, _TIMES):
            return self._is_same_time(sent, read)
        return _are_nan(sent, read) or bool(sent == read)

    def _is_same_object(self, sent: Any, read: Any) -> bool:
        if type(sent) is not type(read):
            return False
        cls: Any = type(sent)
        if cls.__eq__ is object.__eq__:
            return not self.find(object.__getstate__(sent), object.__getstate__(read))
        is_equal = sent == read
        # The `==` of an array or a table gives no verdict, and a value that holds NaN is unequal to itself.
        return is_equal is not False or (sent == sent) is False  # noqa: PLR0124

    def _is_same_time(self, sent: Any, read: Any) -> bool:
        if self._is_foreign and sent.tzinfo and read.tzinfo and not isinstance(sent, dt.time):
            return bool(sent.astimezone(dt.UTC) == read.astimezone(dt.UTC))
        if (sent.tzinfo is None) != (read.tzinfo is None) or sent.utcoffset() != read.utcoffset():
            return False
        return bool(sent.replace(tzinfo=None) == read.replace(tzinfo=None))


def _lost_zone(sent: Any, read: Any) -> object:
    if not isinstance(sent, _TIMES) or (read.tzinfo and sent.utcoffset() == read.utcoffset()):
        return None
    return sent.tzinfo


def _without_numpy(read: object) -> object:
    return as_base_class(read) if scalar_type(type(read)) else read


def _is_conversion(sent: Any, read: Any) -> bool:
    """Return whether `read` is `sent` in the form of another type, with nothing lost."""
    if type(sent) in {int, float} and isinstance(read, _NUMBERS):
        return _are_nan(sent, read) or read in {sent, Decimal(str(sent))}  # As for 0.1 as a `Decimal`.
    if isinstance(sent, _BINARY) and isinstance(read, _BINARY):
        return bytes(sent) == bytes(read)
    if scalar_type(type(read)) is str:  # A path.
        return scalar_type(type(sent)) in {str, None} and type(read)(sent) == read
    if type(sent) in PLAIN and type(read) not in PLAIN:
        with suppress(*UNENCODABLE):
            return bool(msgspec.convert(sent, type(read)) == read)
    return False


def _are_nan(*values: object) -> bool:
    return all(
        each.is_nan() if isinstance(each, Decimal) else isinstance(each, (float, complex)) and each != each  # noqa: PLR0124
        for each in values
    )


def _data_of(value: object) -> bytes:
    with suppress(*UNENCODABLE):
        return msgspec.msgpack.encode(value, enc_hook=str, order="deterministic")
    return b""


def is_same_class(one: type, other: type) -> bool:
    """Return whether two classes are one, or differ only in type arguments, or in their import."""
    if one is other:
        return True
    if "[" not in one.__name__ + other.__name__ and other in one.__mro__:
        return False
    return one.__name__.partition("[")[0] == other.__name__.partition("[")[0]


def arrives_as_base(given: type, declared: type) -> str:
    """Return the sentence that refuses an instance of a subclass."""
    name = type_name(given)
    return f"a {name} would arrive as its base class {type_name(declared)}; annotate it as {name} to send it"


@lru_cache(maxsize=1024)
def _field_names(cls: Any) -> tuple[str, ...] | None:
    """Return the names of the fields of a class of records, or None for any other class."""
    if is_model(cls):
        return tuple(cls.__pydantic_fields__)
    if dataclasses.is_dataclass(cls):
        return tuple(each.name for each in dataclasses.fields(cls))
    if hasattr(cls, "__attrs_attrs__"):
        return tuple(each.name for each in cls.__attrs_attrs__)
    if issubclass(cls, (msgspec.Struct, tuple)):
        return getattr(cls, "__struct_fields__", None) or getattr(cls, "_fields", None) or _no_fields(cls)
    return None


def _no_fields(cls: type) -> tuple[()] | None:
    return () if issubclass(cls, msgspec.Struct) else None


def _all_fields(model: Any) -> dict[str, object]:
    held = vars(model)
    fields = {name: held.get(name, _ABSENT) for name in type(model).__pydantic_fields__}
    return fields | (model.__pydantic_extra__ or {}) | (model.__pydantic_private__ or {})


def _written_fields(model: Any) -> dict[str, object]:
    """Return the fields of a pydantic model. What it excludes or serializes itself is its author's choice."""
    cls = type(model)
    serializers = cls.__pydantic_decorators__.field_serializers.values()
    serialized = {name for each in serializers for name in each.info.fields}
    fields = dict(model)
    for name, declared in cls.model_fields.items():
        is_annotated = any(hasattr(each, "when_used") for each in declared.metadata)
        if declared.exclude:
            fields.pop(name, None)
        elif is_annotated or not serialized.isdisjoint((name, "*")):
            fields[name] = model.model_dump(mode="json", include={name})
    return fields
