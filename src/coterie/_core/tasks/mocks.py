"""Lets a test replace a step or a task by an object of `unittest.mock`, which has no annotations."""

from contextlib import suppress
from typing import Any

import msgspec

from ..codec import UNENCODABLE, codec_for
from ..errors import InvalidArgument

_REFERENCE = 77
"""The code of the MessagePack extension that has an index of `_kept`."""
_kept: list[object] = []


def is_mock(function: object) -> bool:
    """Return whether an object is a mock. It may have any attribute, and claim to have any class."""
    return type(function).__module__ == "unittest.mock"


def is_autospec(function: object) -> bool:
    """Return whether a function is one that `autospec` has made for a mock."""
    return is_mock(getattr(function, "mock", None))


class MockResults:
    """A `ResultCodec` for any object. It stores plain data, and keeps everything else in memory."""

    type = object

    def encode(self, result: object, /) -> bytes:
        with suppress(*UNENCODABLE, InvalidArgument):
            if _is_plain_data(result):
                return codec_for(Any).encode(result)
        _kept.append(result)
        return msgspec.msgpack.encode(msgspec.msgpack.Ext(_REFERENCE, str(len(_kept) - 1).encode()))

    def decode(self, encoded: bytes, /) -> object:
        result = msgspec.msgpack.decode(encoded)
        if isinstance(result, msgspec.msgpack.Ext) and result.code == _REFERENCE:
            return _kept[int(bytes(result.data))]
        return result


def _is_plain_data(value: Any) -> bool:
    if type(value) is list:
        return all(map(_is_plain_data, value))
    if type(value) is dict:
        return all(map(_is_plain_data, (*value, *value.values())))
    return value is None or type(value) in {bool, int, float, str, bytes}
