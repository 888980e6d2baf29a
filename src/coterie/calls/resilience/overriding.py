"""Replaces values of a policy, or another Struct, by those of a configuration file, with clear errors."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, TypeVar, get_args, get_type_hints

import msgspec

from ...errors import InvalidConfiguration
from ...ports.ranges import check_known

__all__ = ["flat", "names", "overridden"]

T = TypeVar("T", bound=msgspec.Struct)

_NOT_IN_A_FILE = frozenset({"also"})
"""Fields whose values are classes, which a file cannot have."""


def overridden(value: T, changes: Mapping[str, Any], *, where: str) -> T:
    """Return `value`, a Struct, with fields replaced by `changes`, a table of a file.

    Nested tables replace single fields: `{"retry": {"attempts": 5}}` keeps the other fields of the retry, and
    switches it on if it was off. The text `off` stands for None, which TOML does not have. Raises
    `InvalidConfiguration` with `where`, the place in the file, at its beginning.
    """
    try:
        return _overridden(value, changes) if changes else value
    except InvalidConfiguration as error:
        raise InvalidConfiguration(f"{where}: {error.message}", hint=error.hint) from None


def flat(value: Any, prefix: str = "") -> Iterator[tuple[str, Any]]:
    """Yield name (`retry.attempts`) and value of each field of a Struct, including nested ones."""
    for name in value.__struct_fields__:
        part = getattr(value, name)
        if isinstance(part, msgspec.Struct):
            yield from flat(part, f"{prefix}{name}.")
        else:
            yield prefix + name, part


def names(values: Mapping[str, Any], prefix: str = "") -> Iterator[str]:
    """Yield the name of each value in a table of a file, in the form of `flat`."""
    for name, value in values.items():
        if isinstance(value, Mapping):
            yield from names(value, f"{prefix}{name}.")
        else:
            yield prefix + name


def _overridden(value: T, changes: Mapping[str, Any], prefix: str = "") -> T:
    types = get_type_hints(type(value))
    converted = {}
    for name, change in changes.items():
        _check_name(name, types, prefix)
        now = getattr(value, name)
        if isinstance(change, Mapping) and isinstance(now, msgspec.Struct):
            converted[name] = _overridden(now, change, f"{prefix}{name}.")
        elif change == "off" and isinstance(None, types[name]):
            converted[name] = None
        else:
            converted[name] = _converted(change, types[name], prefix + name)
    try:
        return msgspec.structs.replace(value, **converted)
    except InvalidConfiguration as error:
        raise InvalidConfiguration(f"{prefix[:-1]}: {error.message}" if prefix else error.message) from None


def _converted(change: Any, tp: Any, name: str) -> Any:
    part: Any = next((each for each in (tp, *get_args(tp)) if _is_struct(each)), None)
    if isinstance(change, Mapping) and part is not None:
        # A part that was off. Check the names first, since msgspec ignores those that it does not know.
        types = get_type_hints(part)
        for given in change:
            _check_name(given, types, f"{name}.")
        needed = {field.name for field in msgspec.structs.fields(part) if field.required}
        if needed <= change.keys():
            begun = {key: _converted(change[key], types[key], f"{name}.{key}") for key in needed}
            return _overridden(part(**begun), change, f"{name}.")
    try:
        return msgspec.convert(change, tp)
    except msgspec.ValidationError as error:
        problem = str(error)[:1].lower() + str(error)[1:]
        problem = problem.replace("null", "'off'").replace("`object`", "a table").replace("object", "table")
        raise InvalidConfiguration(f"{name}: {problem}") from None


def _is_struct(tp: object) -> bool:
    return isinstance(tp, type) and issubclass(tp, msgspec.Struct)


def _check_name(name: str, types: Mapping[str, Any], prefix: str) -> None:
    known = [each for each in types if each not in _NOT_IN_A_FILE]
    check_known(name, known, f"there is no {prefix + name!r} to set")
