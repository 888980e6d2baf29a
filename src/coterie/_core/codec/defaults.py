"""Encodes the default values that msgspec would omit, because the reader may have different defaults.

msgspec omits defaults from a Struct with `omit_defaults`. It also omits them from a dataclass instance that
it decoded from data without those fields, because such an instance falls back on the class attributes.
Pydantic writes all fields.
"""

import dataclasses
from collections.abc import Collection
from contextlib import suppress
from functools import lru_cache
from itertools import repeat
from typing import Any, get_origin

import msgspec
from msgspec import inspect

from .columns import PLAIN, field_values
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


def with_explicit_defaults(value: Any, may_be_plain: bool = True) -> Any:
    """Return a substitute for `value` that encodes to the same shape, but with all fields present."""
    cls: Any = type(value)
    if cls in PLAIN:
        return value
    if (found := _struct_without_defaults(cls)) is not None:
        twin, names, nested, never_none = found
        if not nested and getattr(value, "__dict__", {}).keys() >= names:
            return value
        held = field_values(value, twin.__struct_fields__)
        for at in nested:
            held[at] = with_explicit_defaults(held[at])
        for at in never_none:  # With `note: str = None`, a reader would reject the default, so leave it out.
            held[at] = msgspec.UNSET if held[at] is None else held[at]
        return twin(*held)
    is_mapping = isinstance(value, (dict, frozendict))
    if may_be_plain and (is_mapping or (cls is list and value and type(value[0]) is dict)):
        # Fast path: a round trip shows that it holds only plain data much sooner than walking it.
        with suppress(OverflowError, TypeError, ValueError, msgspec.DecodeError):
            if msgspec.msgpack.decode(msgspec.msgpack.encode(value)) == value:
                return value
    if is_mapping:
        return dict(zip(_write_each(value, False), _write_each(value.values(), False), strict=True))
    if isinstance(value, (list, tuple, set, frozenset)):
        return _write_each(value, may_be_plain)
    return value


def _write_each(values: Collection[object], may_be_plain: bool) -> tuple[object, ...]:
    is_flat = PLAIN.issuperset(map(type, values))
    return tuple(values if is_flat else map(with_explicit_defaults, values, repeat(may_be_plain)))


@lru_cache(maxsize=1024)
def _struct_without_defaults(cls: type) -> tuple[type[msgspec.Struct], set[str], list[int], list[int]] | None:
    """Return a Struct type that encodes like `cls` but has no defaults. None if `cls` is not a record.

    `cls` must be a Struct or a dataclass. The result also has the field names, the indexes of the fields
    whose values may themselves omit defaults, and the indexes of the fields that default to None although
    their type does not allow None.
    """
    form: dict[str, Any] = {}
    if issubclass(cls, msgspec.Struct):
        names = list(cls.__struct_fields__)
        form = {name: getattr(cls.__struct_config__, name) for name in ("tag", "tag_field", "array_like")}
        form["rename"] = dict(zip(names, cls.__struct_encode_fields__, strict=True))
    elif dataclasses.is_dataclass(cls):
        names = [field.name for field in dataclasses.fields(cls)]
    else:
        return None
    fields = {field.name: field for field in fields_of(described(cls))}
    # With `eq=False`, instances are hashable and can be dict keys.
    twin = msgspec.defstruct(cls.__name__, names, eq=False, **form)
    nested = [at for at, name in enumerate(names) if name not in fields or may_omit(fields[name].type)]
    never_none = [at for at, name in enumerate(names) if name in fields and has_wrong_none(fields[name])]
    return twin, set(names), nested, [] if form.get("array_like") else never_none


def has_wrong_none(field: inspect.Field) -> bool:
    """Return whether a field defaults to None, although its type does not allow that."""
    choices = getattr(field.type, "types", [field.type])
    return field.default is None and not any(
        isinstance(each, (inspect.NoneType, inspect.AnyType)) for each in choices
    )
