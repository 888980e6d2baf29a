"""Type introspection: msgspec's descriptions of types, extended with the fields of pydantic models."""

import dataclasses
import datetime as dt
import functools
import sys
import zlib
from collections.abc import Iterable, Iterator, Mapping, Set
from contextlib import suppress
from decimal import Decimal
from inspect import getattr_static
from types import MemberDescriptorType, NoneType
from typing import Annotated, Any, Union, get_args, get_origin, get_type_hints
from uuid import UUID

from msgspec import Meta, inspect, msgpack
lazy from pydantic import AliasPath, BaseModel

from .annotations import unaliased, with_types
from .conversions import Portable
from .foreign import unfrozen

TYPE_KEY = "$type"
"""The key that names the class of an object in a union of dataclasses or models."""
UNSET_KEY = "__unset__"
"""The key that lists the fields of a pydantic model that were not set."""
DICTS = (inspect.DictType, inspect.FrozenDictType)
LISTS = (inspect.ListType, inspect.SetType, inspect.FrozenSetType, inspect.VarTupleType)
_LIMITS = ("gt", "ge", "lt", "le", "multiple_of", "min_length", "max_length")
SCALARS: dict[type, type] = {
    inspect.NoneType: NoneType,
    inspect.BoolType: bool,
    inspect.IntType: int,
    inspect.FloatType: float,
    inspect.StrType: str,
    inspect.DecimalType: Decimal,
    inspect.UUIDType: UUID,
    inspect.DateType: unfrozen(dt.date) or dt.date,
    inspect.TimeDeltaType: dt.timedelta,
    inspect.ExtType: msgpack.Ext,
}
"""The classes whose instances msgspec always reads as it has written them, by their description."""
_CONSTRAINTS = (*_LIMITS, "pattern", "tz")
_DESCRIPTIONS = (inspect.Type, inspect.Field)
_NO_TYPES = {"cls", "default", "default_factory"}
"""The attributes of a type description that hold application objects rather than nested descriptions."""


class Choice(type):
    """A placeholder class that msgspec decodes instead of a union of dataclasses or models.

    See `unions.py`.
    """

    __value__: object
    """The original union, under the attribute name that type aliases use."""
    objects: dict[str, object]
    """The union's dataclasses and models, by class name."""
    others: object
    """The union of the remaining members, or None if there are none."""

    def __instancecheck__(cls, instance: object) -> bool:
        return True  # msgspec type-checks the result of the decode hook, which is a member of the union.


class ChoiceType(inspect.UnionType):
    """The description of a `Choice`."""


def decodable(tp: Any) -> Any:
    """Replace each union of dataclasses or models in `tp` by a `Choice`, except inside fields of classes."""
    try:
        return _decodable(tp)
    except RecursionError:  # A recursive alias. `type_info` reports the error.
        return tp


def _decodable(tp: Any) -> Any:
    plain = unaliased(tp)
    origin = get_origin(plain)
    given = get_args(plain)
    if origin is Union:
        members = [each for each in _members(plain) if each is not NoneType]
        objects = [each for each in members if is_model(each) or dataclasses.is_dataclass(_class_of(each))]
        if len(objects) > 1 or (len(members) > 1 and any(map(is_model, objects))):
            names = {_class_of(each).__name__: each for each in objects}
            # Classes with the same name cannot be told apart. Such a union is left for msgspec to reject.
            if len(names) == len(objects):
                others = tuple(_decodable(each) for each in _members(plain) if each not in objects)
                rest = Union[others] if others else None  # noqa: UP007 - the members are in a tuple
                return Choice("Choice", (), {"__value__": plain, "objects": names, "others": rest})
        origin = Union
    if origin is None:
        return unfrozen(tp) or tp
    inner = tuple(map(_decodable, given))
    if inner == given:
        return tp
    return tp if dataclasses.is_dataclass(origin) else origin[inner]


def _members(tp: object) -> list[object]:
    plain = unaliased(tp)
    if get_origin(plain) is Union:
        return [member for each in get_args(plain) for member in _members(each)]
    if get_origin(plain) is Annotated and not any(isinstance(each, Meta) for each in get_args(plain)):
        return _members(get_args(plain)[0])
    return [plain]


def _class_of(tp: Any) -> Any:
    return get_origin(tp) or tp


_DATES: dict[str, type[inspect.Type]] = {"date": inspect.DateType, "datetime": inspect.DateTimeType}


def _corrected(info: inspect.Type) -> inspect.Type:
    """Replace the description of each `Choice` in `info` by a `ChoiceType` that lists its members.

    Also describe dates as such, which msgspec does not recognize under freezegun.
    """
    choice = getattr(info, "cls", None)
    if kind := _kind_of_date(choice):
        return kind()
    if isinstance(choice, Choice):
        members = [type_info(each) for each in choice.objects.values()]
        if choice.others is not None:
            others = type_info(choice.others)
            members += getattr(others, "types", [others])
        return ChoiceType(tuple(members))
    for part in list(parts(info)):
        for name in set(part.__struct_fields__) - _NO_TYPES:
            held = getattr(part, name)
            if isinstance(held, tuple) and any(map(_needs_correction, held)):
                setattr(part, name, tuple(map(_corrected, held)))
            elif _needs_correction(held):
                setattr(part, name, _corrected(held))
    return info


def _needs_correction(info: object) -> bool:
    if not isinstance(info, inspect.CustomType):
        return False
    return isinstance(info.cls, Choice) or _kind_of_date(info.cls) is not None


def _kind_of_date(cls: object) -> type[inspect.Type] | None:
    standard = unfrozen(cls) or cls
    if not isinstance(standard, type) or standard.__module__ != "datetime":
        return None
    return _DATES.get(standard.__name__)


def is_model(cls: object) -> bool:
    """Return whether `cls` is a pydantic model."""
    return isinstance(cls, type) and _is_model_class(cls)


@functools.lru_cache(maxsize=1024)
def _is_model_class(cls: type) -> bool:
    # Do not import pydantic: an application that has a model has already imported it.
    pydantic = sys.modules.get("pydantic")
    return pydantic is not None and issubclass(cls, pydantic.BaseModel)


def parts(info: object, *, in_models: bool = False) -> Iterator[Any]:
    """Yield `info`, msgspec's description of a type, and every description nested inside it.

    The fields of pydantic models are included only if `in_models` is true.
    """
    pending = [info]
    seen = set[int]()
    while pending:
        part = pending.pop()
        if isinstance(part, (tuple, list)):
            pending += reversed(part)
        elif isinstance(part, _DESCRIPTIONS) and id(part) not in seen:
            seen.add(id(part))
            yield part
            if in_models:
                model = getattr(part, "cls", None)
                if is_model(model):
                    pending.append(_model_fields(model))
            pending += [getattr(part, name) for name in part.__struct_fields__[::-1] if name not in _NO_TYPES]


def fingerprint(info: inspect.Type) -> int:
    """Return a checksum of the fields, choices and limits of a type. It is the same in every process."""
    facts: list[object] = []
    for part in parts(info, in_models=True):
        settings = (getattr(part, name) for name in part.__struct_fields__ if name != "default")
        facts += [type(part).__name__, *(each for each in settings if isinstance(each, (str, int, float)))]
        if isinstance(part, inspect.EnumType):
            facts += [member.value for member in part.cls]
        elif isinstance(part, inspect.LiteralType):
            facts += sorted(part.values, key=repr)
    return zlib.crc32(repr(facts).encode())


def fields_of(info: inspect.Type | None) -> tuple[inspect.Field, ...]:
    """Return the fields of a class-like type, or an empty tuple for any other type."""
    if isinstance(info, inspect.CustomType):
        return _model_fields(info.cls) if is_model(info.cls) else ()
    return getattr(info, "fields", ())


@functools.lru_cache(maxsize=1024)
def _model_fields(cls: type[BaseModel]) -> tuple[inspect.Field, ...]:
    """Return the fields of a pydantic model whose types msgspec can describe."""
    fields = []
    for name, field in cls.model_fields.items():
        info = described(field.annotation)
        if info is not None:
            written = names_in_data(cls, name)[1]
            fields.append(inspect.Field(name, written, info, required=field.is_required()))
    return tuple(fields)


def names_in_data(cls: type[BaseModel], name: str) -> tuple[list[str | AliasPath], str]:
    """Return the names or `AliasPath`s that a pydantic model reads a field from, and the name it writes."""
    field = cls.model_fields[name]
    config = cls.model_config
    alias = field.validation_alias or field.alias or name
    by_name = config.get("populate_by_name") or config.get("validate_by_name")
    read = [*getattr(alias, "choices", [alias]), *([name] if by_name else [])]
    return read, field.serialization_alias or field.alias or name


def type_info(tp: Any) -> inspect.Type:
    """Return msgspec's description of a type. Raises `TypeError` or `NameError` if it is unsupported.

    A union of a fixed-length tuple and a constrained type is rejected here, because msgspec
    crashes the process on such a union.
    """
    pending = [tp]
    seen = dict[int, object]()
    while pending:
        part = pending.pop()
        if id(part) in seen:
            continue
        seen[id(part)] = part
        choices = list(_choices(part))
        tuples = (each for each in choices if get_origin(each) is tuple and ... not in get_args(each))
        limits = (getattr(each, name) for each in choices if isinstance(each, Meta) for name in _LIMITS)
        if any(limit is not None for limit in limits) and any(tuples):
            raise TypeError(
                "a union cannot combine a fixed-length tuple with constraints of msgspec.Meta, such as ge=; "
                "use a NamedTuple instead of the tuple"
            )
        for each in choices:
            pending += get_args(each)
            cls = get_origin(each) or each
            if isinstance(cls, type):
                pending += _field_types(cls)
    try:
        return _corrected(inspect.type_info(tp))
    except RecursionError:
        raise TypeError("a type alias must not be recursive; use a dataclass instead") from None


def _choices(tp: Any) -> Iterator[Any]:
    """Yield the members of a union and their annotations, looking through aliases and `NewType`."""
    if get_origin(tp) in {Union, Annotated}:
        for each in get_args(tp):
            yield from _choices(each)
    elif (inner := getattr(tp, "__supertype__", None) or getattr(tp, "__value__", None)) is not None:
        yield from _choices(inner)
    else:
        yield tp


@functools.lru_cache(maxsize=1024)
def _field_types(cls: type) -> tuple[Any, ...]:
    with suppress(NameError, TypeError):  # msgspec reports these errors later.
        if not is_model(cls) and not issubclass(cls, Portable):
            return tuple(get_type_hints(cls, include_extras=True).values())
    return ()


def hashed_types(tp: Any) -> list[Any]:
    """Return the types of the members of all sets, and of the keys of all mappings, anywhere in `tp`."""
    pending = [tp]
    seen = dict[int, object]()
    found = []
    while pending:
        for each in _choices(pending.pop()):
            if id(each) in seen:
                continue
            seen[id(each)] = each
            pending += get_args(each)
            if is_model(each):
                pending += [field.annotation for field in each.model_fields.values()]
            elif isinstance(cls := get_origin(each) or each, type):
                types = dict(zip(getattr(cls, "__parameters__", ()), get_args(each), strict=False))
                pending += [with_types(field, types) for field in _field_types(cls)]
                if issubclass(cls, (Set, Mapping)):
                    found += [member for member in get_args(each)[:1] if member not in found]
    return found


def described(tp: Any) -> inspect.Type | None:
    """Return msgspec's description of a type, or None if msgspec cannot describe it."""
    try:
        return type_info(tp)
    except TypeError, NameError:  # For instance a union of models, which msgspec cannot tell apart.
        types = tuple(info for part in get_args(tp) if (info := described(part)) is not None)
        return inspect.UnionType(types) if types else None


def scalar_class(info: inspect.Type) -> type | None:
    """Return the class of a type whose instances msgspec always reads as it has written them, or None."""
    if has_constraints(info):
        return None
    return info.cls if isinstance(info, inspect.EnumType) else SCALARS.get(type(info))


def has_constraints(info: inspect.Type) -> bool:
    """Return whether a reader may reject a value of the right class."""
    return any(getattr(info, name, None) is not None for name in _CONSTRAINTS)


def has_descriptors(cls: type, names: Iterable[str]) -> bool:
    """Return whether setting one of these fields runs code of the user's."""
    attributes = (type(getattr_static(cls, name, None)) for name in names)
    return any(hasattr(each, "__set__") and each is not MemberDescriptorType for each in attributes)
