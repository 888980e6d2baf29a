"""Encodes the default values that msgspec would omit, because the reader may have different defaults.

msgspec omits defaults from a Struct with `omit_defaults`. It also omits them from a dataclass instance that
it decoded from data without those fields, because such an instance falls back on the class attributes.
Pydantic writes all fields.
"""

import dataclasses
from functools import lru_cache, partial
from typing import Any, get_origin

import msgspec
from msgspec import inspect

from .columns import Column, Replacer, field_columns, flattened, regrouped, replace_each, values_in
from .descriptions import described, fields_of, parts


def may_omit(info: inspect.Type | None) -> bool:
    """Return whether a type needs `with_explicit_defaults`. `info` is None for an unknown type."""
    return info is None or any(isinstance(part, inspect.AnyType) or _omits(part) for part in parts(info))


def _omits(info: object) -> bool:
    if isinstance(info, inspect.DataclassType):
        return any(field.default is not msgspec.NODEFAULT for field in info.fields)
    if not isinstance(info, inspect.StructType):
        return False
    return bool((get_origin(info.cls) or info.cls).__struct_config__.omit_defaults)


def with_explicit_defaults(value: object) -> Any:
    """Return a substitute for `value` that encodes to the same shape, but with all fields present."""
    cls: Any = type(value)
    complete = _completer_of(cls)
    substitutes = complete and complete((value,))
    return substitutes[0] if substitutes else value


@lru_cache(maxsize=1024)
def _completer_of(cls: Any) -> Replacer | None:
    if issubclass(cls, msgspec.Struct) or dataclasses.is_dataclass(cls):
        return _RecordCompleter(cls).complete
    if issubclass(cls, (dict, frozendict)):
        return partial(_complete_mappings, may_stay=cls is dict)
    if issubclass(cls, (list, tuple, set, frozenset)):
        return partial(_complete_collections, may_stay=cls in {list, tuple})
    return None


def _complete_collections(collections: Column, *, may_stay: bool) -> Column | None:
    items = replace_each(flattened(collections), _completer_of)
    if items is None and may_stay:
        return None
    return list(map(tuple, regrouped(items or flattened(collections), collections)))


def _complete_mappings(mappings: Column, *, may_stay: bool) -> Column | None:
    keys = replace_each(flattened(mappings), _completer_of)
    values = replace_each(values_in(mappings), _completer_of)
    if keys is None and values is None and may_stay:
        return None
    items = zip(keys or flattened(mappings), values or values_in(mappings), strict=True)
    return list(map(dict, regrouped(items, mappings)))


class _RecordCompleter:
    """Replaces the instances of a Struct or a dataclass by those of a Struct that has no defaults."""

    def __init__(self, cls: type[Any]) -> None:
        form: dict[str, Any] = {}
        if issubclass(cls, msgspec.Struct):
            names = list(cls.__struct_fields__)
            form = {name: getattr(cls.__struct_config__, name) for name in ("tag", "tag_field", "array_like")}
            form["rename"] = dict(zip(names, cls.__struct_encode_fields__, strict=True))
        else:
            names = [field.name for field in dataclasses.fields(cls)]
        fields = {field.name: field for field in fields_of(described(cls))}
        # With `eq=False`, instances are hashable and can be dict keys.
        self._twin = msgspec.defstruct(cls.__name__, names, eq=False, **form)
        self._names = frozenset(names)
        self._nested = [
            at for at, name in enumerate(names) if name not in fields or may_omit(fields[name].type)
        ]
        """The indexes of the fields whose values may themselves omit defaults."""
        self._never_none = [
            at
            for at, name in enumerate(names)
            if name in fields and _has_wrong_none(fields[name]) and not form.get("array_like")
        ]
        """The indexes of the fields that default to None, although their type does not allow None."""

    def complete(self, records: Column) -> Column | None:
        names = self._names
        are_whole = [not self._nested and getattr(each, "__dict__", {}).keys() >= names for each in records]
        if all(are_whole):
            return None
        columns = field_columns(records, self._twin.__struct_fields__)
        for at in self._nested:
            columns[at] = replace_each(columns[at], _completer_of) or columns[at]
        for at in self._never_none:  # With `note: str = None`, a reader would reject the default.
            columns[at] = [msgspec.UNSET if held is None else held for held in columns[at]]
        twins = zip(are_whole, records, map(self._twin, *columns, strict=False), strict=True)
        return [record if is_whole else twin for is_whole, record, twin in twins]


def _has_wrong_none(field: inspect.Field) -> bool:
    choices = getattr(field.type, "types", [field.type])
    return field.default is None and not any(
        isinstance(each, (inspect.NoneType, inspect.AnyType)) for each in choices
    )
