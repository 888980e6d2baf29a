"""Unions of dataclasses or pydantic models, which msgspec cannot decode by itself.

`decodable` replaces such a union by a `Choice`, for which msgspec calls a hook. The writer adds the class
name to each object. If the name is missing, as in handwritten JSON, the object's fields must identify the
class.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Collection
from contextlib import suppress
from typing import get_origin

import msgspec
from msgspec import inspect

from .defaults import with_explicit_defaults
from .descriptions import TYPE_KEY, Choice, ChoiceType, described, is_model, parts
from .unknown import field_finder

__all__ = ["choose", "tagged", "tagged_classes"]


def tagged_classes(info: inspect.Type) -> set[type]:
    """Return the `classes` argument that `tagged` needs for values of the type `info`."""
    found: set[type] = set()
    for part in parts(info):
        if isinstance(part, ChoiceType):
            objects = (
                each for each in part.types if isinstance(each, inspect.DataclassType | inspect.CustomType)
            )
            found.update(get_origin(each.cls) or each.cls for each in objects)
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
    if isinstance(value, dict):
        return {key: tagged(held, classes, dump) for key, held in value.items()}
    if isinstance(value, list | tuple | set | frozenset):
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
