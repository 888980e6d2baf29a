"""Checks schema compatibility: whether values that were encoded with one type can be decoded with another."""

from collections.abc import Iterator
from typing import Any

from msgspec import inspect

from coterie._core.codec import field_finder, fields_of, type_name
from coterie._core.codec.descriptions import DICTS
from coterie._core.codec.foreign import scalar_type

_TEXT = (inspect.StrType, inspect.DateTimeType, inspect.DateType, inspect.TimeType, inspect.UUIDType)
_LIMITS = ("gt", "ge", "lt", "le", "multiple_of", "min_length", "max_length", "pattern")


def unreadable(
    reader: inspect.Type, writer: inspect.Type, above: frozenset[tuple[int, int]] = frozenset()
) -> Iterator[str]:
    """Yield why a version with the type `reader` may not read a value that is written as `writer`."""
    pair = (id(reader), id(writer))
    if pair in above or isinstance(reader, inspect.AnyType):
        return
    above |= {pair}
    if isinstance(writer, inspect.UnionType) or isinstance(reader, inspect.UnionType):
        yield from _unreadable_choices(reader, writer, above)
        return
    values = _values(writer)
    known = _values(reader)
    element_types = _element_types(reader, writer)
    if values is not None and known is not None:
        for value in sorted(values - known, key=repr):
            yield f"there is no {value!r} in {_type_label(reader)}"
    elif fields_of(reader) or fields_of(writer):
        yield from _unreadable_object(reader, writer, above)
    elif element_types is not None:
        for inner, written in element_types:
            yield from unreadable(inner, written, above)
    elif not _same_kind(_as_sent(reader), _as_sent(writer)):
        yield f"{_type_label(writer)} is not {_type_label(reader)}"
    for name in _LIMITS:
        limit = getattr(reader, name, None)
        if limit is not None and limit != getattr(writer, name, None):
            yield f"{_type_label(reader)} has the limit {name}={limit!r}"


def removed_fields(
    reader: inspect.Type, writer: inspect.Type, above: frozenset[tuple[int, int]] = frozenset()
) -> Iterator[str]:
    """Yield the names of the fields, at any depth, that `writer` has and that `reader` does not accept."""
    pair = (id(reader), id(writer))
    if pair in above:
        return
    above |= {pair}
    if isinstance(writer, inspect.UnionType):
        for part in writer.types:
            yield from removed_fields(reader, part, above)
    elif isinstance(reader, inspect.UnionType):
        fitting = [choice for choice in reader.types if not any(unreadable(choice, writer))]
        removed = [list(removed_fields(choice, writer, above)) for choice in fitting]
        yield from min(removed, key=len, default=[])
    else:
        known = {field.encode_name: field.type for field in fields_of(reader)}
        for field in fields_of(writer):
            if field.encode_name in known:
                yield from removed_fields(known[field.encode_name], field.type, above)
            elif _rejects_field(reader, field.encode_name):
                yield field.encode_name
        for inner, written in _element_types(reader, writer) or ():
            yield from removed_fields(inner, written, above)


def _rejects_field(info: inspect.Type, name: str) -> bool:
    """Return whether a node refuses to execute a run whose argument has the undeclared field `name`."""
    if _forbids_fields(info) or _by_position(info):
        return True
    find = field_finder(info)
    return find is not None and find({name: None}) is not None


def _unreadable_choices(
    reader: inspect.Type, writer: inspect.Type, above: frozenset[tuple[int, int]]
) -> Iterator[str]:
    choices = reader.types if isinstance(reader, inspect.UnionType) else (reader,)
    for part in writer.types if isinstance(writer, inspect.UnionType) else (writer,):
        problems = [next(unreadable(choice, part, above), "") for choice in choices]
        if all(problems):
            yield problems[0] if len(problems) == 1 else f"it may be {_type_label(part)}"


def _element_types(
    reader: inspect.Type, writer: inspect.Type
) -> list[tuple[inspect.Type, inspect.Type]] | None:
    """Pair up the element types of two container types. Return None if they are of different kinds."""
    if isinstance(reader, inspect.CollectionType) and isinstance(writer, inspect.CollectionType):
        return [(reader.item_type, writer.item_type)]
    if isinstance(reader, DICTS) and isinstance(writer, DICTS):
        return [(reader.key_type, writer.key_type), (reader.value_type, writer.value_type)]
    if isinstance(reader, inspect.TupleType) and isinstance(writer, inspect.TupleType):
        same = len(reader.item_types) == len(writer.item_types)
        if same:
            return list(zip(reader.item_types, writer.item_types, strict=True))
        return None
    return None


def _unreadable_object(
    reader: inspect.Type, writer: inspect.Type, above: frozenset[tuple[int, int]]
) -> Iterator[str]:
    written = {field.encode_name: field for field in fields_of(writer)}
    known = {field.encode_name: field for field in fields_of(reader)}
    if not written or not known:
        yield f"{_type_label(writer)} is not {_type_label(reader)}"
        return
    has_same_tag = getattr(reader, "tag", None) == getattr(writer, "tag", None)
    if not has_same_tag or _by_position(reader) != _by_position(writer):
        yield f"{_type_label(writer)} has another tag or form"
    if _by_position(reader) and list(known)[: len(written)] != list(written)[: len(known)]:
        yield f"the fields of {_type_label(reader)} are encoded by position, and their order has changed"
    if _forbids_fields(reader) and written.keys() - known.keys():
        yield f"{_type_label(reader)} forbids fields that it does not know"
    for name, field in known.items():
        if name in written:
            for problem in unreadable(field.type, written[name].type, above):
                yield f"`{name}`: {problem}"
        elif field.required:
            yield f"`{name}` is missing, and has no default"


def _by_position(info: inspect.Type) -> bool:
    """Return whether a type is encoded as an array, without the names of its fields."""
    return getattr(info, "array_like", False) or isinstance(info, inspect.NamedTupleType)


def _forbids_fields(info: inspect.Type) -> bool:
    """Return whether decoding a type rejects unknown fields, instead of ignoring them."""
    model_config = getattr(getattr(info, "cls", None), "model_config", {})
    forbids = getattr(info, "forbid_unknown_fields", False) or model_config.get("extra") == "forbid"
    return forbids or isinstance(info, inspect.NamedTupleType)


def _values(info: inspect.Type) -> set[object] | None:
    """Return all values of an enum or a literal."""
    if isinstance(info, inspect.EnumType):
        return {member.value for member in info.cls}
    return set(info.values) if isinstance(info, inspect.LiteralType) else None


def _as_sent(info: inspect.Type) -> inspect.Type:
    """Return the standard type as which a path or a numpy scalar is sent, and any other type as it is."""
    scalar = scalar_type(getattr(info, "cls", None))
    return info if scalar is None else inspect.type_info(scalar)


def _same_kind(reader: Any, writer: Any) -> bool:
    if type(reader) is type(writer):
        return not isinstance(reader, inspect.CustomType) or reader.cls.__name__ == writer.cls.__name__
    if isinstance(reader, inspect.FloatType):
        return isinstance(writer, inspect.IntType)
    values = _values(writer)
    if values is not None:
        kinds = ((inspect.StrType, str), (inspect.IntType, int))
        return any(isinstance(reader, tp) and all(isinstance(v, kind) for v in values) for tp, kind in kinds)
    return isinstance(reader, inspect.StrType) and isinstance(writer, _TEXT)


def _type_label(info: inspect.Type) -> str:
    cls = getattr(info, "cls", None)
    if cls is not None:
        return type_name(cls)
    return type(info).__name__.removesuffix("Type").lower()
