"""Rejects data that is valid for its type but could still do harm.

A deeply nested value may decode where the call stack is shallow, and then fail where the stack is deep. Also,
the hashes of numbers, UUIDs and tuples are predictable, and a set of n members with the same hash takes n * n
steps to build (Crosby and Wallach, "Denial of Service via Algorithmic Complexity Attacks", 2003).
"""

from collections import defaultdict
from collections.abc import Callable
from contextlib import suppress
from functools import cached_property
from itertools import compress
from typing import Any
from uuid import UUID

import msgspec

from .columns import flattened
from .descriptions import decodable, hashed_types
from .shapes import MAX_OWN_DEPTH
from .tags import as_plain_data

_Container = list[object] | dict[object, object]

_CONTAINERS = frozenset({list, dict})
_MAX_DEPTH = 100
_SCALAR_BYTES = bytes(each for each in range(256) if not (0x80 <= each <= 0x9F or 0xDC <= each <= 0xDF))
"""All byte values that do not start an array or a map in msgpack."""
_MAX_SAME_HASH = 64
# Floats stay strings, because a `Decimal` needs all of its digits.
_untyped_json = msgspec.json.Decoder(float_hook=str).decode


class Screen:
    """Checks untrusted data before it is decoded as the type `tp`. Raises the same errors as a decoder.

    `hook` is the msgspec `dec_hook` for the type.
    """

    def __init__(self, tp: object, hook: Callable[[type, object], object]) -> None:
        self._type = tp
        self._hook = hook

    @cached_property
    def _hashed(self) -> list[Any]:
        """The types of set members and dict keys whose hashes a sender can predict.

        Computed on first use, because a model may refer to types that are defined later.
        """
        return [decodable(each) for each in hashed_types(self._type) if each is not str]

    def json(self, data: bytes) -> None:
        """Check JSON data. Most documents are too short to be harmful, and are not parsed."""
        may_be_deep = data.count(b"[") + data.count(b"{") > _MAX_DEPTH
        if may_be_deep or (self._hashed and data.count(b",") >= _MAX_SAME_HASH):
            self._check(_untyped_json(data))

    def msgpack(self, data: bytes) -> None:
        """Check msgpack data."""
        self._check(_untyped_msgpack(data))

    def _check(self, value: object) -> None:
        large = [each for each in _containers(value, _MAX_DEPTH) if len(each) > _MAX_SAME_HASH]
        # Innermost first, because the members of a set may themselves be sets.
        for members in reversed(large):
            if any(self._collide(members, each) for each in self._hashed):
                raise msgspec.DecodeError(
                    f"a set or a dict in the value has more than {_MAX_SAME_HASH} items with the same hash"
                )

    def _collide(self, members: _Container, tp: Any) -> bool:
        """Return whether too many different `members` would have the same hash as values of `tp`."""
        by_hash = defaultdict[int, list[object]](list)
        for each in members:
            with suppress(TypeError, ValueError, msgspec.ValidationError):
                # Pydantic accepts more UUID formats than msgspec does.
                is_uuid = tp is UUID and isinstance(each, str)
                if is_uuid:
                    value = UUID(str(each))
                else:
                    value = msgspec.convert(each, tp, strict=False, dec_hook=self._hook)
                by_hash[hash(value)].append(each)
        crowded = (each for each in by_hash.values() if len(each) > _MAX_SAME_HASH)
        return any(len({*map(repr, each)}) > _MAX_SAME_HASH for each in crowded)


def check_depth(data: bytes) -> None:
    """Raise `msgspec.DecodeError` if msgpack data is nested more deeply than the application may store it."""
    if len(data) > MAX_OWN_DEPTH and len(data.translate(None, _SCALAR_BYTES)) > MAX_OWN_DEPTH:
        _containers(_untyped_msgpack(data), MAX_OWN_DEPTH)


def _untyped_msgpack(data: bytes) -> object:
    try:
        return as_plain_data(data)
    except msgspec.DecodeError as error:
        if "hashable" not in str(error):
            raise
        return None  # A map has an object as a key, so the data cannot be decoded without its type.


def _containers(value: object, max_depth: int) -> list[_Container]:
    """Return all lists and dicts in `value`, the outermost first."""
    level: list[Any] = [value]
    found = list[_Container]()
    for _ in range(max_depth + 1):
        inner = list(compress(level, map(_CONTAINERS.__contains__, map(type, level))))
        if not inner:
            return found
        found += inner
        level = list(flattened([each.values() if type(each) is dict else each for each in inner]))
    raise msgspec.DecodeError(f"the value is nested too deeply; the limit is {max_depth} levels")
