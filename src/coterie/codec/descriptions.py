"""What is known of types: msgspec's descriptions of them, and the fields of pydantic models."""

from __future__ import annotations

import functools
import sys
import zlib
from collections.abc import Iterator
from typing import Any, get_args

from msgspec import inspect

__all__ = [
    "LISTS",
    "Portable",
    "described",
    "fields_of",
    "fingerprint",
    "is_model",
    "names_in_data",
    "parts",
    "portable_type",
]

LISTS = (inspect.ListType, inspect.SetType, inspect.FrozenSetType, inspect.VarTupleType)


class Portable:
    """A class of Coterie's own whose objects are sent and stored as values of a standard type."""

    __slots__ = ()

    def __portable__(self) -> Any:
        """Return the value that stands for this object."""
        raise NotImplementedError

    @classmethod
    def __portable_type__(cls) -> Any:
        """Return the type of that value."""
        raise NotImplementedError

    @classmethod
    def __from_portable__(cls, plain: Any) -> Any:
        """Reverse `__portable__`."""
        raise NotImplementedError


def portable_type(tp: Any) -> Any:
    """Return the standard type that stands for `tp`, or None if `tp` is not `Portable`."""
    return tp.__portable_type__() if isinstance(tp, type) and issubclass(tp, Portable) else None


def is_model(cls: object) -> bool:
    """Return whether `cls` is a pydantic model."""
    # pydantic is looked up and never imported: a program that has a model has imported it.
    pydantic = sys.modules.get("pydantic")
    return pydantic is not None and isinstance(cls, type) and issubclass(cls, pydantic.BaseModel)


def parts(info: Any, *, in_models: bool = False) -> Iterator[Any]:
    """Yield `info`, msgspec's description of a type, and every type that stands anywhere inside of it.

    Only with `in_models` that includes the fields of pydantic models.
    """
    return _parts(info, set(), in_models=in_models)


def _parts(info: Any, seen: set[int], *, in_models: bool) -> Iterator[Any]:
    if isinstance(info, tuple | list):
        for item in info:
            yield from _parts(item, seen, in_models=in_models)
        return
    if not isinstance(info, (inspect.Type, inspect.Field)) or id(info) in seen:
        return
    seen.add(id(info))
    yield info
    for name in info.__struct_fields__:
        if name not in {"cls", "default", "default_factory"}:
            yield from _parts(getattr(info, name), seen, in_models=in_models)
    model: Any = getattr(info, "cls", None)
    if in_models and is_model(model):
        yield from _parts(_model_fields(model), seen, in_models=True)


def fingerprint(info: Any) -> int:
    """Return a checksum of the fields, choices and limits of a type. It is the same in every process."""
    facts: list[object] = []
    for part in parts(info, in_models=True):
        settings = (getattr(part, name) for name in part.__struct_fields__ if name != "default")
        facts += [type(part).__name__, *(each for each in settings if isinstance(each, str | int | float))]
        if isinstance(part, inspect.EnumType):
            facts += [member.value for member in part.cls]
        elif isinstance(part, inspect.LiteralType):
            facts += sorted(part.values, key=repr)
    return zlib.crc32(repr(facts).encode())


def fields_of(info: Any) -> tuple[inspect.Field, ...]:
    """Return the fields of a type of objects, and nothing for other types."""
    if isinstance(info, inspect.CustomType):
        return _model_fields(info.cls) if is_model(info.cls) else ()
    return getattr(info, "fields", ())


@functools.lru_cache(maxsize=1024)
def _model_fields(cls: Any) -> tuple[inspect.Field, ...]:
    """Return the fields of a pydantic model whose types msgspec can describe."""
    fields = []
    for name, field in cls.model_fields.items():
        info = described(field.annotation)
        if info is not None:
            written = names_in_data(cls, name)[1]
            fields.append(inspect.Field(name, written, info, required=field.is_required()))
    return tuple(fields)


def names_in_data(cls: Any, name: str) -> tuple[list[Any], str]:
    """Return the names, or `AliasPath`s, that a pydantic model reads a field from, and the one it writes."""
    field, config = cls.model_fields[name], cls.model_config
    alias = field.validation_alias or field.alias or name
    by_name = config.get("populate_by_name") or config.get("validate_by_name")
    read = [*getattr(alias, "choices", [alias]), *([name] if by_name else [])]
    return read, field.serialization_alias or field.alias or name


def described(tp: Any) -> inspect.Type | None:
    """Return msgspec's description of a type, or None if it has none."""
    try:
        return inspect.type_info(tp)
    except (TypeError, NameError):  # A union of models, for instance, which msgspec cannot tell apart.
        types = tuple(info for part in get_args(tp) if (info := described(part)) is not None)
        return inspect.UnionType(types) if types else None
