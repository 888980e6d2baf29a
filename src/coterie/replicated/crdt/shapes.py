"""Structural descriptions of a map's value type, which nodes compare to detect incompatible types."""

from typing import Any

import msgspec
from msgspec import inspect

from coterie._core.codec.descriptions import DICTS, LISTS, fields_of

from .kinds import Kind

_MAX_DEPTH = 6
_RECORD = ("Record",)


class Shape(msgspec.Struct, frozen=True, array_like=True):
    """A serializable description of a map's value type, or of one of its fields or elements."""

    forms: tuple[str, ...]
    """The names of the allowed types, such as `Counter`, `int` or `object`. Empty for `Any`."""
    required: bool = False
    inside: dict[str, Shape] = {}
    """The shapes of the type's fields, keyed `.name`, and of its elements, keyed `[]`."""


def shape_of(kind: Kind[Any]) -> Shape:
    """Return the structural description of a declared CRDT type."""
    if not kind.fields:
        base = next(cls for cls in kind.cls.__mro__ if "_tag" in vars(cls))
        return Shape((Kind(base).name,), inside={"[]": _of_element(kind.codec.info, ())})
    return Shape(_RECORD, inside={f".{name}": shape_of(field) for name, field in kind.fields.items()})


def with_fields_of(shape: Shape, other: Shape) -> Shape:
    """Return `shape` plus the record fields that only `other` has, since replicas keep their data too."""
    if not shape.forms == other.forms == _RECORD:
        return shape
    own = {name: with_fields_of(each, other.inside.get(name, each)) for name, each in shape.inside.items()}
    return Shape(_RECORD, inside=other.inside | own)


def _of_element(info: inspect.Type, above: tuple[int, ...], *, required: bool = False) -> Shape:
    if isinstance(info, inspect.Metadata):
        info = info.type
    if isinstance(info, inspect.AnyType) or id(info) in above or len(above) == _MAX_DEPTH:
        return Shape((), required)
    above += (id(info),)
    if isinstance(info, inspect.UnionType):
        choices = [_of_element(each, above) for each in info.types]
        forms = tuple(sorted({form for each in choices for form in each.forms}))
        nested = [each.inside for each in choices if each.inside]
        return Shape(forms, required, nested[0] if len(nested) == 1 else {})
    if isinstance(info, (inspect.EnumType, inspect.LiteralType)):
        values = info.values if isinstance(info, inspect.LiteralType) else [each.value for each in info.cls]
        return Shape(tuple(sorted({_form(value) for value in values})), required)
    fields = fields_of(info)
    if fields:
        inside = {f".{f.encode_name}": _of_element(f.type, above, required=f.required) for f in fields}
        return Shape(("object",), required, inside)
    if isinstance(info, LISTS):
        return Shape(("list",), required, {"[]": _of_element(info.item_type, above)})
    if isinstance(info, DICTS):
        return Shape(("dict",), required, {"[]": _of_element(info.value_type, above)})
    items = enumerate(getattr(info, "item_types", ()))
    return Shape(
        (_form(info),), required, {f"[{n}]": _of_element(tp, above, required=True) for n, tp in items}
    )


def _form(value: object) -> str:
    return type(value).__name__.removesuffix("Type").lower()


def mismatch(here: Shape, there: Shape, where: str = "value") -> str:
    """Return why two types cannot share a map, or "" if they can.

    They can if they differ only in fields of records, in fields of elements that have defaults, and in
    alternatives that one adds to a union or an enum.
    """
    ours = set(here.forms)
    theirs = set(there.forms)
    if not (ours <= theirs or theirs <= ours):
        return f"`{where}` is {' | '.join(here.forms)} here, but {' | '.join(there.forms)} there"
    if not here.inside or not there.inside:
        return ""
    for name, part in (here.inside | there.inside).items():
        if name in here.inside and name in there.inside:
            found = mismatch(here.inside[name], there.inside[name], where + name)
            if found:
                return found
        elif part.required:
            side = "here" if name in here.inside else "there"
            return f"`{where}{name}` exists only {side}, and has no default"
    return ""
