"""Inspects a service's class: unwraps decorated methods, and resolves type variables of generic bases."""

import inspect
from functools import partialmethod
from typing import Any, TypeVar, get_args, get_origin

from coterie._core.codec.annotations import with_types
from coterie._core.concurrency.synchronous.plain import FunctionWrapper
from coterie.errors import InvalidConfiguration


def method_of(cls: type[object], name: str) -> Any:
    """Return the function that defines the method `name`, or None if it is not an instance method.

    A decorator, such as a cache, may replace an `async def` with another object. That object must set
    `__wrapped__`, as `functools.wraps` does. Otherwise this raises `InvalidConfiguration`.
    """
    value = inspect.getattr_static(cls, name)
    if isinstance(value, (staticmethod, classmethod, property, type)):
        return None
    if isinstance(value, FunctionWrapper):
        raise InvalidConfiguration(
            f"{cls.__name__}.{name} is a @db.transaction, which cannot be a public method",
            hint="call the transaction from an ordinary method, and rename it with a leading underscore",
        )
    if inspect.isfunction(value) and not hasattr(value, "__wrapped__"):
        return value
    function = inspect.unwrap(value)
    if _is_async(function) and not isinstance(function, partialmethod):
        return function
    if inspect.isfunction(value):
        return value
    behind = getattr(value, "func", None), vars(type(value)).get("__call__")
    if value is not function or any(map(_is_async, behind)):
        raise InvalidConfiguration(
            f"{cls.__name__}.{name} is a {type(value).__name__}, which hides the method that it calls",
            hint="let its decorator use functools.update_wrapper, or rename it with a leading underscore",
        )
    return None


def _is_async(function: object) -> bool:
    return inspect.iscoroutinefunction(function) or inspect.isasyncgenfunction(function)


def typevars_of(cls: type[object], name: str) -> dict[Any, Any]:
    """Map the type variables of the base class that defines the method `name` to their types in `cls`."""
    owner = next(base for base in cls.__mro__ if name in vars(base))
    return _bound(cls, owner, {}) or {}


def _bound(cls: Any, owner: type[object], known: dict[Any, Any]) -> dict[Any, Any] | None:
    """Resolve the type variables of the base class `owner`, given the `known` type variables of `cls`."""
    if cls is owner:
        return known
    for base in vars(cls).get("__orig_bases__", cls.__bases__):
        origin: Any = get_origin(base) or base
        if not isinstance(origin, type) or not issubclass(origin, owner):
            continue
        names = getattr(origin, "__parameters__", ())
        types = [with_types(argument, known) for argument in get_args(base)]
        found = _bound(origin, owner, dict(zip(names, types, strict=False)))
        if found is not None:
            return found
    return None


def substituted(hint: Any, typevars: dict[Any, Any], where: str) -> Any:
    """Return a type with its type variables replaced; raise `InvalidConfiguration` if one has no type."""
    found = with_types(hint, typevars)
    left = (found,) if isinstance(found, TypeVar) else getattr(found, "__parameters__", ())
    if left and not isinstance(found, type):
        raise InvalidConfiguration(
            f"{where} has the unbound type variable {left[0]}",
            hint="subclass the generic class with types: Base[Order]",
        )
    return found
