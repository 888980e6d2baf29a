"""Restores the types that JSON has taken from a value while an operator was editing it."""

import copy
import dataclasses
import json
from collections import deque
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

from coterie._core.codec import UNENCODABLE, codec_for
from coterie._core.codec.descriptions import is_model
from coterie._core.errors import InvalidConfiguration

_IN_JSON = (type(None), bool, int, float, str, list, dict)
_UNTYPED = codec_for(Any)


def with_old_types(old: Any, new: Any) -> Any:
    """Return the edited value `new`, in which each part that still fits the type of the old part has it."""
    if isinstance(old, dict) and isinstance(new, dict):
        old_keys = {_as_key(key): key for key in old}
        edited = {old_keys.get(key, key): each for key, each in new.items()}
        return {key: with_old_types(old.get(key), each) for key, each in edited.items()}
    if isinstance(old, (list, tuple, set, frozenset, deque)) and type(new) in {list, tuple}:
        return _edited_items(old, new)
    if type(old) is type(new) and (fields := _fields_of(new)):
        kept = {
            name: with_old_types(getattr(old, name), getattr(new, name))
            for name in fields
            if hasattr(old, name)
        }
        return copy.replace(new, **kept)
    if type(old) not in _IN_JSON and type(new) in _IN_JSON:
        with suppress(InvalidConfiguration, *UNENCODABLE):
            before, after = _UNTYPED.encode_json(old), _UNTYPED.encode_json(new)
            if before == after:
                return old
            if before[:1] == after[:1]:  # Text has stayed text, or a list a list.
                return codec_for(type(old)).decode_json(after)
    return new


def _edited_items(old: Any, new: Sequence[object]) -> object:
    """Pair the items by their looks, because some may have been added or removed, and else by position."""
    before = list(old)
    by_looks = {_looks(each): each for each in before}
    items = []
    for at, each in enumerate(new):
        in_place = before[at] if at < len(before) else None
        looks = _looks(each)
        is_in_place = looks is None or looks == _looks(in_place)
        items.append(with_old_types(in_place if is_in_place else by_looks.get(looks, in_place), each))
    if isinstance(old, (set, frozenset, deque)):
        with suppress(TypeError):  # A new member may be unhashable.
            return type(old)(items)
    return tuple(items) if tuple in {type(old), type(new)} else items


def _as_key(key: object) -> object:
    with suppress(*UNENCODABLE):
        [text] = json.loads(_UNTYPED.encode_json({key: None}))
        return text
    return key


def _looks(value: object) -> bytes | None:
    with suppress(*UNENCODABLE):
        return _UNTYPED.encode_json(value)
    return None


def _fields_of(value: Any) -> Sequence[str]:
    if dataclasses.is_dataclass(value):
        return [each.name for each in dataclasses.fields(value) if each.init]
    if hasattr(value, "__attrs_attrs__"):
        return [each.name for each in value.__attrs_attrs__ if each.init and each.alias == each.name]
    if is_model(type(value)):
        return [name for name, _ in value]
    return getattr(value, "__struct_fields__", None) or getattr(value, "_fields", ())
