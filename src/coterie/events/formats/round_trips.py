"""Checks that an event is read back as it was published."""

import dataclasses
import logging
import reprlib
from collections import deque
from collections.abc import Hashable, Mapping
from contextlib import suppress
from contextvars import ContextVar
from datetime import UTC, datetime
from numbers import Number
from typing import Any

import msgspec

from coterie._core.codec.descriptions import is_model
from coterie._core.codec.values import UNENCODABLE, Codec, encode_hook, type_name
from coterie.errors import InvalidArgument

from .shapes import Shape

type _Difference = tuple[str, object, object]
"""The path to a part of an event, the part that was published, and the part that was read."""

IS_COMMITTED: ContextVar[bool] = ContextVar("is_committed", default=False)
"""Whether the event's transaction has committed. Refusing the event then would block its key for good."""

_log = logging.getLogger("coterie.topics")
_SEQUENCES = (list, tuple, deque)
_SETS = (set, frozenset)
_show = reprlib.Repr(maxstring=60, maxother=120).repr


def check_read_back[E](codec: Codec[E], event: E, copy: E) -> None:
    """Raise `InvalidArgument`, naming the field, if the `copy` that readers get differs from `event`."""
    if event == copy:
        return
    found = _difference(event, copy, Shape([codec.info]), type_name(type(event)))
    if found is None:
        return
    path, sent, read = found
    if IS_COMMITTED.get():
        _log.warning("the format changes `%s` of an event whose transaction has already committed", path)
        return
    raise InvalidArgument(
        f"`{path}` is {_show(sent)}, but would be read back as {_show(read)}",
        hint="publish a value that the format can hold, or declare a type or a schema that holds it",
    )


def _difference(sent: Any, read: Any, shape: Shape, path: str) -> _Difference | None:
    """Return the first difference. A value may turn into its declared type, as a tuple into a list."""
    if sent == read:
        return None
    whole = path, sent, read
    if type(sent) is not type(read) and shape.has_any():
        return whole
    if (sent_fields := _fields(sent)) is not None and (read_fields := _fields(read)) is not None:
        if not isinstance(sent, (type(read), Mapping)) and not isinstance(read, Mapping):
            return whole
        return _difference_in_fields(sent_fields, read_fields, shape, path)
    if isinstance(sent, _SEQUENCES + _SETS) and isinstance(read, _SEQUENCES + _SETS):
        return _difference_in_items(sent, read, shape.items(), path)
    return None if _is_same_scalar(sent, read) else whole


def _difference_in_fields(
    sent: Mapping[Any, object], read: Mapping[Any, object], shape: Shape, path: str
) -> _Difference | None:
    for name in {**sent, **read}:
        one = sent.get(name, msgspec.UNSET)
        other = read.get(name, msgspec.UNSET)
        if found := _difference(one, other, shape.attribute(name), f"{path}.{name}"):
            return found
    return None


def _difference_in_items(sent: Any, read: Any, shape: Shape, path: str) -> _Difference | None:
    if len(sent) != len(read):
        return path, sent, read
    if isinstance(read, _SETS):
        unmatched = [each for each in sent if not isinstance(each, Hashable) or each not in read]
        for one in unmatched:
            if all(_difference(one, other, shape, path) for other in read):
                return path, sent, read
        return None
    for index, (one, other) in enumerate(zip(sent, read, strict=True)):
        if found := _difference(one, other, shape, f"{path}[{index}]"):
            return found
    return None


def _fields(value: Any) -> Mapping[Any, object] | None:
    """Return the fields of a record or the entries of a mapping. Return None for any other value."""
    if isinstance(value, Mapping):
        return value
    if isinstance(value, msgspec.Struct):
        return msgspec.structs.asdict(value)
    if dataclasses.is_dataclass(value):
        names = [each.name for each in dataclasses.fields(value) if each.compare]
        return {name: getattr(value, name, msgspec.UNSET) for name in names}
    return _written_fields(value) if is_model(type(value)) else None


def _written_fields(model: Any) -> Mapping[str, object]:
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


def _is_same_scalar(sent: object, read: object) -> bool:
    """Return whether two unequal values are NaN, the same instant, or two spellings of one value."""
    if sent != sent and read != read:  # noqa: PLR0124 - NaN is unequal to itself
        return True
    if isinstance(sent, datetime) and isinstance(read, datetime) and sent.tzinfo and read.tzinfo:
        return sent.astimezone(UTC) == read.astimezone(UTC)  # `==` is false in an hour that repeats.
    if isinstance(sent, Number) and isinstance(read, Number):
        return str(sent) == str(read)  # As for 0.1 in a field of the type `Decimal`.
    with suppress(*UNENCODABLE):
        plain = msgspec.to_builtins(sent, enc_hook=encode_hook)
        if plain == msgspec.to_builtins(read, enc_hook=encode_hook):
            return type(sent) is not type(read) or type(sent).__eq__ is object.__eq__
        return type(sent) is not type(read) and bool(msgspec.convert(sent, type(read)) == read)
    return False
