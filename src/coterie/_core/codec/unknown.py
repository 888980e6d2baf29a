"""Finds fields in data that the declared type does not have, and that decoding would silently ignore."""

import functools
from collections.abc import Callable, Iterable, Mapping, Set
from typing import Any

from msgspec import inspect
lazy from pydantic import BaseModel

from .descriptions import DICTS, LISTS, TYPE_KEY, UNSET_KEY, described, is_model, names_in_data

Find = Callable[[object], tuple[str, str] | None]
"""A function that finds the first unknown field in data that was decoded without a type.

It returns the path of the containing object in msgspec's notation, such as `.lines[0]`, and the field's name.
It returns None if there is no unknown field, or if the data has a different shape, which a validator may
accept.
"""

_ANY = inspect.AnyType()
_OBJECTS = (inspect.DataclassType, inspect.StructType, inspect.TypedDictType)


def field_finder(
    info: inspect.Type | None, *, trust_validators: bool = True, ignored: Iterable[str] = ()
) -> Find | None:
    """Return a function that finds unknown fields in data of the type `info`, or None if there can be none.

    With `trust_validators`, a pydantic model is assumed to accept any field if it has a validator that sees
    the raw data first. Field names in `ignored` are never reported.
    """
    return _finder(info, _Finders(trust_validators, frozenset({*ignored, TYPE_KEY, UNSET_KEY})))


class _Finders(dict[int, Find | None]):
    """The finders built for the parts of a type, by the `id` of each part. None while one is being built."""

    def __init__(self, trust_validators: bool, ignored: frozenset[str]) -> None:
        super().__init__()
        self.trust_validators = trust_validators
        self.ignored = ignored


def _finder(info: inspect.Type | None, begun: _Finders) -> Find | None:
    key = id(info)
    if key not in begun:
        begun[key] = None
        begun[key] = _new_finder(info, begun)
        return begun[key]

    def of_recursive_type(data: object) -> tuple[str, str] | None:
        find = begun[key]
        return None if find is None else find(data)

    return begun[key] or of_recursive_type


def _new_finder(info: inspect.Type | None, begun: _Finders) -> Find | None:
    if isinstance(info, inspect.UnionType):
        return _in_union([(tp, _finder(tp, begun)) for tp in info.types])
    if isinstance(info, LISTS):
        return _in_list(_finder(info.item_type, begun))
    if isinstance(info, DICTS):
        return _in_dict(_finder(info.value_type, begun))
    cls: Any = getattr(info, "cls", None)
    if is_model(cls) and cls.__pydantic_root_model__:
        return _finder(_root(cls), begun)
    types = _element_types(info)
    if types is not None:
        inside: Any = [(at, find) for at, tp in enumerate(types) if (find := _finder(tp, begun))]
        bounded = getattr(info, "array_like", False) and field_place(len(types)) not in begun.ignored
        return _in_tuple(inside, len(types) if bounded else None)
    known = _known_fields(info)
    if known is None:
        return None
    inside = [(name, find) for name, tp in known.items() if (find := _finder(tp, begun))]
    takes_all = _handles_extra_fields(info) or (begun.trust_validators and _has_early_validator(cls))
    return _in_object(inside, None if takes_all else known.keys() | begun.ignored)


def _in_union(parts: list[tuple[inspect.Type, Find | None]]) -> Find | None:
    def find(data: object) -> tuple[str, str] | None:
        found = [None if find is None else find(data) for tp, find in parts if _may_be(data, tp)]
        return None if None in found else next(iter(found), None)

    return find if any(find for _, find in parts) else None


def _in_list(find_in_item: Find | None) -> Find | None:
    if find_in_item is None:
        return None

    def find(data: object) -> tuple[str, str] | None:
        for at, item in enumerate(data if isinstance(data, list) else ()):
            if found := find_in_item(item):
                return f"[{at}]{found[0]}", found[1]
        return None

    return find


def _in_dict(find_in_value: Find | None) -> Find | None:
    if find_in_value is None:
        return None

    def find(data: object) -> tuple[str, str] | None:
        values = data.values() if isinstance(data, dict) else ()
        for value in values:
            found = find_in_value(value)
            if found:
                return f"[...]{found[0]}", found[1]
        return None

    return find


def _in_tuple(inside: list[tuple[int, Find]], most: int | None) -> Find | None:
    def find(data: object) -> tuple[str, str] | None:
        if not isinstance(data, list):
            return None
        if most is not None and len(data) > most:
            return "", field_place(most)
        for at, find_in_item in inside:
            if at < len(data):
                found = find_in_item(data[at])
                if found:
                    return f"[{at}]{found[0]}", found[1]
        return None

    return find if inside or most is not None else None


def _in_object(inside: list[tuple[str, Find]], known: Set[str] | None) -> Find | None:
    def find(data: object) -> tuple[str, str] | None:
        if not isinstance(data, dict):
            return None
        if known is not None and not data.keys() <= known:
            return "", str(next(name for name in data if name not in known))
        for name, find_in_field in inside:
            if name in data:
                found = find_in_field(data[name])
                if found:
                    return f".{name}{found[0]}", found[1]
        return None

    return find if inside or known is not None else None


def field_place(index: int) -> str:
    """Return the name to report for a field that is encoded by position, such as `number 3`."""
    return f"number {index + 1}"


def _may_be(data: object, info: Any) -> bool:
    """Return whether `data` could be of the union member `info`, judging by its shape and tag."""
    if isinstance(data, dict):
        tag_field = getattr(info, "tag_field", None)
        if tag_field is not None:
            return bool(data.get(tag_field) == info.tag)
        return isinstance(info, (*_OBJECTS, *DICTS, inspect.CustomType, inspect.AnyType))
    return isinstance(data, list) and (
        isinstance(info, (*LISTS, inspect.CustomType)) or _element_types(info) is not None
    )


def _element_types(info: Any) -> tuple[inspect.Type, ...] | None:
    """Return the element types of a type that is encoded as a fixed-length list, or None for other types."""
    if isinstance(info, inspect.TupleType):
        return info.item_types
    if isinstance(info, inspect.NamedTupleType) or getattr(info, "array_like", False):
        tag = () if getattr(info, "tag", None) is None else (_ANY,)
        return (*tag, *(field.type for field in info.fields))
    return None


def _known_fields(info: inspect.Type | None) -> Mapping[str, inspect.Type] | None:
    """Return the field types of a class-like type, by encoded field name. None for other types."""
    if isinstance(info, inspect.CustomType):
        return _known_model_fields(info.cls) if is_model(info.cls) else None
    if not isinstance(info, _OBJECTS):
        return None
    tag_field = getattr(info, "tag_field", None)
    known: dict[str, inspect.Type] = {} if tag_field is None else {tag_field: _ANY}
    return known | {field.encode_name: field.type for field in info.fields}


@functools.lru_cache(maxsize=1024)
def _known_model_fields(cls: Any) -> Mapping[str, inspect.Type]:
    """Like `_known_fields`, for a pydantic model."""
    # JSON output includes the computed fields, so a client may send them back.
    computed = cls.model_computed_fields
    known: dict[str, inspect.Type] = dict.fromkeys(
        [*computed, *(each.alias for each in computed.values())], _ANY
    )
    for name, field in cls.model_fields.items():
        read = [getattr(each, "path", [each])[0] for each in names_in_data(cls, name)[0]]
        known |= dict.fromkeys(read, described(field.annotation) or _ANY)
    return known


def _handles_extra_fields(info: inspect.Type | None) -> bool:
    """Return whether a type handles extra fields itself, by either keeping or forbidding them."""
    config = getattr(getattr(info, "cls", None), "model_config", {})
    return getattr(info, "forbid_unknown_fields", False) or config.get("extra") in {"allow", "forbid"}


def _has_early_validator(cls: object) -> bool:
    """Return whether a validator of a pydantic model sees the data before the model does."""
    decorators = getattr(cls, "__pydantic_decorators__", None)
    validators = decorators.model_validators.values() if decorators else ()
    return any(each.info.mode != "after" for each in validators)


@functools.lru_cache(maxsize=1024)
def _root(cls: type[BaseModel]) -> inspect.Type:
    return described(cls.model_fields["root"].annotation) or _ANY
