"""Keeps the offset of a local time, which a timestamp of MessagePack lacks.

Such a `datetime` is written as RFC 3339 text, which every release reads wherever the type says `datetime`.
Under `Any` it would stay text, so `losses.py` refuses it there.
"""

import re
from collections.abc import Callable
from datetime import datetime
from typing import Any

import msgspec

from .descriptions import parts

_TIMESTAMP = re.compile(rb"\xff(?:(?<=[\xd6\xd7]\xff)|(?<=\xc7\x0c\xff))")
_OFFSET = re.compile(rb":\d\d(?<=\d[+-]\d\d:\d\d)")
_KEPT = (bytes, bytearray, memoryview, datetime)


def may_hold_times(info: msgspec.inspect.Type) -> bool:
    """Return whether the values of a type may contain a `datetime`."""
    kinds = (msgspec.inspect.DateTimeType, msgspec.inspect.AnyType)
    return any(isinstance(part, kinds) for part in parts(info, in_models=True))


def offset_check(info: msgspec.inspect.Type) -> Callable[[bytes], object] | None:
    """Return a cheap test of whether an encoded value may have a local time under `Any`, if its type can."""
    has_any = any(isinstance(part, msgspec.inspect.AnyType) for part in parts(info, in_models=True))
    return _OFFSET.search if has_any else None


def is_local(value: object) -> bool:
    """Return whether a value is a `datetime` that would read differently in UTC."""
    offset = value.utcoffset() if isinstance(value, datetime) else None
    return offset is not None and bool(offset) and offset.seconds % 60 == 0  # RFC 3339 has no seconds there.


class LocalTimes:
    """Finds and rewrites the local times in values.

    `hook` is the `enc_hook` of their encoder. `quick_hook` gives the same times, without checking the value.
    """

    def __init__(self, hook: Callable[[Any], object], quick_hook: Callable[[Any], object]) -> None:
        self._hook = hook
        self._to_json = msgspec.json.Encoder(enc_hook=quick_hook).encode

    def may_be_in(self, value: object, encoded: bytes) -> bool:
        """Rule out most values without visiting their parts in Python."""
        if _TIMESTAMP.search(encoded) is None:
            return False
        try:
            return _OFFSET.search(self._to_json(value)) is not None
        except TypeError:  # JSON cannot hold it, as with a tuple as a key.
            return True

    def as_text(self, value: object) -> object:
        """Return `value` as plain data in which the local times are text."""
        return _as_text(msgspec.to_builtins(value, builtin_types=_KEPT, enc_hook=self._plain_part))

    def _plain_part(self, value: object) -> object:
        return msgspec.msgpack.decode(value) if isinstance(value, msgspec.Raw) else self._hook(value)


def _as_text(plain: Any) -> Any:
    if isinstance(plain, dict):
        return {_as_text(key): _as_text(each) for key, each in plain.items()}
    if isinstance(plain, (list, tuple)):
        return tuple(map(_as_text, plain))
    return plain.isoformat() if is_local(plain) else plain
