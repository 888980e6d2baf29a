"""Unions of dataclasses or pydantic models, which msgspec cannot decode by itself.

`decodable` replaces such a union by a `Choice`, for which msgspec calls a hook. The writer adds the class
name to each object. If the name is missing, as in handwritten JSON, a `Literal` field or else the set of the
object's fields must identify the class.
"""

import dataclasses
from collections.abc import Callable, Collection
from contextlib import suppress
from enum import Enum
from functools import lru_cache
from typing import Any, Literal, get_args, get_origin

import msgspec
from msgspec import inspect

from .defaults import with_explicit_defaults
from .descriptions import TYPE_KEY, Choice, ChoiceType, described, fields_of, is_model, names_in_data, parts
from .foreign import scalar_type
from .unknown import field_finder


def tagged_classes(info: inspect.Type) -> set[type]:
    """Return the `classes` argument that `tagged` needs for values of the type `info`."""
    found: set[type] = set()
    for part in parts(info):
        if isinstance(part, ChoiceType):
            objects = (
                each for each in part.types if isinstance(each, (inspect.DataclassType, inspect.CustomType))
            )
            found.update(get_origin(each.cls) or each.cls for each in objects if not scalar_type(each.cls))
        elif isinstance(part, inspect.StructType) and any(
            isinstance(each, ChoiceType) for each in parts(part)
        ):
            found.add(get_origin(part.cls) or part.cls)
    return found


def tagged(value: object, classes: Collection[type], dump: Callable[[object], object]) -> object:
    """Return `value` with each instance of `classes` replaced by a dict that includes its class name.

    `dump` converts pydantic models. A Struct among `classes` is not tagged itself, but has fields that hold
    such instances, like the Struct for a task's arguments.
    """
    if isinstance(value, msgspec.Struct) and type(value) in classes:
        inside = {name: tagged(held, classes, dump) for name, held in msgspec.structs.asdict(value).items()}
        return msgspec.structs.replace(value, **inside)
    if type(value) in classes:
        if is_model(type(value)):
            fields = dump(value)
        else:
            whole = with_explicit_defaults(value)
            names = [field.name for field in dataclasses.fields(value)]  # type: ignore[arg-type]
            fields = {name: held for name in names if (held := getattr(whole, name)) is not msgspec.UNSET}
        return {TYPE_KEY: type(value).__name__, **fields} if isinstance(fields, dict) else fields
    if isinstance(value, (dict, frozendict)):
        return {key: tagged(held, classes, dump) for key, held in value.items()}
    if isinstance(value, (list, tuple, set, frozenset)):
        return [tagged(held, classes, dump) for held in value]
    return value


def choose(choice: Choice, data: object, read: Callable[[object, object], object]) -> object:
    """Decode `data` as the matching member of a union. `read` converts data to a single given type."""
    if isinstance(data, dict) and TYPE_KEY in data:
        fields = dict(data)
        if (name := str(fields.pop(TYPE_KEY))) not in choice.objects:
            raise ValueError(f"`{TYPE_KEY}` must be one of {', '.join(choice.objects)}")
        return read(fields, choice.objects[name])
    if choice.others is not None:
        with suppress(msgspec.ValidationError):
            return read(data, choice.others)
    identified = _identified_by_tag(choice, data) if isinstance(data, dict) else None
    if identified is not None:  # Fields that the writer has added are ignored, as they are without a union.
        return read(data, identified)
    fitting = []
    for tp in choice.objects.values():
        find = field_finder(described(tp))
        with suppress(msgspec.ValidationError):
            if not (find and find(data)):
                fitting.append(read(data, tp))
    if len(fitting) != 1:
        problem = "several" if fitting else "none"
        raise ValueError(f"The value fits {problem} of {', '.join(choice.objects)}; name one in `{TYPE_KEY}`")
    return fitting[0]


def _identified_by_tag(choice: Choice, data: dict[str, object]) -> object | None:
    """Return the class that a field such as `type: Literal["placed"]` identifies, or None if there is none.

    A tag is a `Literal` field that every class has. Raises `ValueError` if the tags rule out every class.
    """
    literals = {tp: _literal_fields(tp) for tp in choice.objects.values()}
    tags = sorted(set(data).intersection(*literals.values()))
    possible = [tp for tp, allowed in literals.items() if all(data[tag] in allowed[tag] for tag in tags)]
    if not possible:
        found = " and ".join(f"`{tag}` {data[tag]!r:.60}" for tag in tags)
        raise ValueError(f"None of {', '.join(choice.objects)} allows {found}")
    return possible[0] if tags and len(possible) == 1 else None


@lru_cache(maxsize=1024)
def _literal_fields(tp: Any) -> dict[str, tuple[object, ...]]:
    """Return the values that each `Literal` field of a class allows, by the field's name in the data."""
    if not is_model(tp):
        fields = fields_of(described(tp))
        return {each.name: each.type.values for each in fields if isinstance(each.type, inspect.LiteralType)}
    literals: dict[str, tuple[object, ...]] = {}
    for name, field in tp.model_fields.items():
        if get_origin(field.annotation) is Literal:  # Unlike msgspec, pydantic allows members of an enum.
            values = tuple(
                each.value if isinstance(each, Enum) else each for each in get_args(field.annotation)
            )
            literals |= {each: values for each in names_in_data(tp, name)[0] if isinstance(each, str)}
    return literals
