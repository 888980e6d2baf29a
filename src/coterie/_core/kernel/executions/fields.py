"""The fields of an object, and which of them may tell it from another."""

from __future__ import annotations

import inspect
import re
from contextlib import suppress
from functools import lru_cache
from types import MemberDescriptorType
from typing import Any, Final

from ...ports.codec.immutable import is_immutable
from .attributes import attributes_of

__all__ = [
    "ADDRESS",
    "carried_by",
    "fields_of",
    "given_fields",
    "given_to",
    "is_fixed",
    "is_resource",
    "is_shown",
    "kept_by",
    "package_of",
    "plain_form",
    "primary_key",
]

ADDRESS: Final = re.compile(r"(at|@) 0x[0-9a-fA-F]{6}")
_OF_RESOURCES = ("close", "aclose", "__enter__", "__aenter__", "__await__")
_PLUMBING = {"_asyncio", "asyncio", "socket", "ssl", "subprocess", "threading", "unittest", "uvloop"}
"""The packages whose objects hold no item."""
_VOLATILE = {"grpc": ["_registered_call_handle"], "httpx": ["_elapsed", "_encoding", "_start"]}
"""By package, the attributes of its objects that look like data, but are addresses, times or caches."""


def kept_by(value: object) -> dict[str, object]:
    """Return the attributes of an object that none of its methods assigns."""
    kind: type = type(value)
    reassigned = attributes_of(kind).reassigned
    return {name: each for name, each in fields_of(value).items() if name not in reassigned}


def carried_by(value: object, *, since_made: bool) -> dict[str, object]:
    """Return the attributes that may hold something from outside, however that was converted.

    Those are what its constructor has got, and with `since_made`, all that the class has not made up itself.
    One that still has its first constant is given as None, since a deployment may add or change that.
    """
    kind: type = type(value)
    if package_of(kind.__module__) in _PLUMBING:
        return {}
    attributes, fields, given = attributes_of(kind), fields_of(value), given_fields(value)
    since_made = since_made and not any(map(_is_for_io, map(type, fields.values())))

    def is_carried(name: str) -> bool:
        if name.lstrip("_") in {"headers", "cookies"} and is_shown(kind, name):  # Whose client is it?
            return not kind.__name__.endswith("Response")
        if since_made:
            return name in given or name not in attributes.own
        return (name in given or name in attributes.built) and name not in attributes.reassigned

    def is_constant(name: str) -> bool:
        return type(first := attributes.constants.get(name)) is type(fields[name]) and first == fields[name]

    return {name: None if is_constant(name) else fields[name] for name in filter(is_carried, fields)}


@lru_cache(maxsize=1024)
def _is_for_io(kind: type) -> bool:
    """Return whether it is a socket, a transport, an event loop or a task. Its holder does I/O."""
    return any(hasattr(kind, name) for name in ("getpeername", "get_extra_info", "call_soon", "get_coro"))


def given_to(value: object) -> dict[str, object]:
    """Return the plain forms of the `given_fields` that have one."""
    plain = {name: plain_form(each) for name, each in given_fields(value).items()}
    return {name: each for name, each in plain.items() if each is not None}


def given_fields(value: object) -> dict[str, object]:
    """Return the attributes that an object has got from outside."""
    kind: type = type(value)
    attributes = attributes_of(kind)

    def is_given(name: str) -> bool:
        if name.lstrip("_") in attributes.parameters:
            return True
        if name in attributes.made_up or name in attributes.reassigned:
            return False
        is_keyword = attributes.takes_any and name[:1] != "_" and not is_resource(value)
        return is_keyword or name in attributes.given

    return {name: each for name, each in fields_of(value).items() if is_given(name)}


def plain_form(value: Any) -> object:
    """Return what stands for a value however it is used: itself, its key or `id`, or its text. Else None."""
    if is_fixed(value):
        return value
    with suppress(Exception):  # The program's own methods.
        if key := primary_key(value):
            return key
        if _is_value(value) and not ADDRESS.search(text := repr(value)) and "{" not in text:
            return text  # That of a set would differ between processes.
        fields = value if issubclass(type(value), dict) else given_fields(value)
        id_ = dict.get(fields, "id")  # A `defaultdict` must not make one.
        id_ = dict.get(fields, "name") if id_ is None and fields is value else id_
        return id_ if is_fixed(id_) else None
    return None


def _is_value(value: object) -> bool:
    """Return whether it is hashed by its content, as a URL is. A proxy or a stored row only seems to be."""
    kind: type = type(value)
    is_hashed = getattr(kind, "__hash__", None) not in {None, object.__hash__}
    is_other = callable(value) or hasattr(kind, "__getattr__") or hasattr(kind, "pk") or is_resource(value)
    return is_hashed and not is_other


def is_resource(value: object) -> bool:
    return any(hasattr(type(value), name) for name in _OF_RESOURCES)


def is_shown(kind: type, name: str) -> bool:
    """Return whether an attribute is public, has a property, or is given to the constructor."""
    return name[:1] != "_" or hasattr(kind, name[1:]) or name[1:] in attributes_of(kind).parameters


def primary_key(row: Any) -> str:
    """Return the key of a row that SQLAlchemy or Django has loaded or saved; for anything else, nothing."""
    fields = fields_of(row)
    if (key := getattr(fields.get("_sa_instance_state"), "identity", None)) is not None:
        return repr(key)
    return repr(row.pk) if getattr(fields.get("_state"), "adding", None) is False and "pk" in dir(row) else ""


def is_fixed(value: Any) -> bool:
    """Return whether a value cannot change."""
    kind: Any = type(value)
    return all(map(is_fixed, value)) if issubclass(kind, tuple | frozenset) else _is_immutable(kind)


def fields_of(value: object) -> dict[str, object]:
    """Return the attributes that an object stores, without running any of its code."""
    kind: type = type(value)
    fields: dict[str, Any] = {}
    for name in ("__dict__", *_slots_of(kind)):
        with suppress(AttributeError):  # Not `getattr`: for an empty slot, a class may compute anything.
            fields[name] = object.__getattribute__(value, name)
    fields = dict(fields.pop("__dict__", {})) | fields
    for name in _VOLATILE.get(package_of(kind.__module__), ()):
        fields.pop(name, None)
    return fields


def package_of(module: object) -> str:
    """Return the first part of the name of a module."""
    return str(module).partition(".")[0]


@lru_cache(maxsize=1024)
def _slots_of(kind: type) -> list[str]:
    return [name for name, each in inspect.getmembers_static(kind) if isinstance(each, MemberDescriptorType)]


@lru_cache(maxsize=1024)
def _is_immutable(kind: type) -> bool:
    with suppress(NameError):  # An annotation names what is only imported for types.
        return is_immutable(kind)
    return False
