"""The wire format of Protocol Buffers, as far as etcd's messages need it.

Written by hand since the handful of messages needs neither the `protobuf` package, whose generated code is
tied to its version, nor a compiler. See https://protobuf.dev/programming-guides/encoding.
"""

from __future__ import annotations

from collections.abc import Iterator

__all__ = ["bytes_field", "fields", "long_tag_field", "number", "signed"]

_VARINT = 0
_FIXED64 = 1
_BYTES = 2
_FIXED32 = 5
_MASK = (1 << 64) - 1
_SHORT = tuple(bytes((value,)) for value in range(0x80))
"""The varints of one byte, which nearly all tags and most sizes are."""


def _varint(value: int) -> bytes:
    if 0 <= value < 0x80:
        return _SHORT[value]
    value &= _MASK  # Negative numbers are of 64 bits in two's complement.
    out = bytearray()
    while value >= 0x80:
        out.append(value & 0x7F | 0x80)
        value >>= 7
    out.append(value)
    return bytes(out)


def number(field: int, value: int) -> bytes:
    """Encode a field that holds an int64, a bool or an enum. Its number must be below 16."""
    return _SHORT[field << 3] + _varint(value)


def bytes_field(field: int, value: bytes) -> bytes:
    """Encode a field that holds bytes, text or a message. Its number must be below 16."""
    size = len(value)
    length = _SHORT[size] if size < 0x80 else _varint(size)
    return _SHORT[field << 3 | _BYTES] + length + value


def long_tag_field(field: int, value: bytes) -> bytes:
    """Like `bytes_field`, for a field number of 16 or more, whose tag takes several bytes."""
    return _varint(field << 3 | _BYTES) + _varint(len(value)) + value


def signed(value: int) -> int:
    """Return the int64 that an unsigned varint stands for."""
    return value - (1 << 64) if value >> 63 else value


def fields(data: bytes) -> Iterator[tuple[int, int, bytes]]:
    """Yield each field of a message: its number, its value if that is a varint, or its bytes.

    Raises `ValueError` if `data` is malformed.
    """
    at = 0
    end = len(data)
    while at < end:
        tag, at = _read_varint(data, at)
        field = tag >> 3
        kind = tag & 7
        if kind == _VARINT:
            value, at = _read_varint(data, at)
            yield field, value, b""
        elif kind == _BYTES:
            size, at = _read_varint(data, at)
            if at + size > end:
                raise ValueError("a field is longer than its message")
            yield field, 0, data[at : at + size]
            at += size
        elif kind in {_FIXED64, _FIXED32}:
            at += 8 if kind == _FIXED64 else 4  # The engine reads no fixed-width fields.
        else:
            raise ValueError(f"a field has the unknown wire type {kind}")


def _read_varint(data: bytes, at: int) -> tuple[int, int]:
    try:
        byte = data[at]
        at += 1
        if byte < 0x80:
            return byte, at
        value = byte & 0x7F
        shift = 7
        while True:
            byte = data[at]
            at += 1
            value |= (byte & 0x7F) << shift
            if byte < 0x80:
                return value & _MASK, at
            shift += 7
            if shift > 63:
                raise ValueError("a number is longer than 64 bits")
    except IndexError:
        raise ValueError("a message ends within a number") from None
