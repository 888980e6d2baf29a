"""The bytes of RabbitMQ's stream protocol, as far as the log needs them. No I/O.

Source: `deps/rabbitmq_stream/docs/PROTOCOL.adoc` in RabbitMQ's repository. A stream is a sequence of
*chunks*, which the broker stores and replicates whole. A chunk has *entries*. Each entry that we write is a
*sub-batch*: several messages with consecutive offsets, which the broker never splits.
"""

from __future__ import annotations

import enum
import struct
import zlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import msgspec

from ...errors import CorruptData, ProtocolError
from ...ports.codec import record_decoder
from ...ports.log import Record, Stored

__all__ = ["FRAME_BYTES", "Chunk", "Code", "Command", "Fields", "message", "string", "sub_batch", "table"]

FRAME_BYTES = 1024 * 1024
"""The largest frame that a broker accepts by default."""

_CHUNK = struct.Struct(">2xHIq8xQII8x")
_SUB_BATCH = struct.Struct(">BHII")
_SIZE = struct.Struct(">I")
_UNCOMPRESSED = 0x80
# Messages are in the format of AMQP 1.0, so that other clients of RabbitMQ can read them.
_DATA = b"\x00\x53\x75\xb0"
_PROPERTIES = b"\x00\x53\x73\xc0"
_STRING = 0xA1

_encode = msgspec.msgpack.Encoder().encode
_read_record: Callable[[bytes], Record] = record_decoder(Record, "a record in a stream")


class Command(enum.IntEnum):
    """The keys of frames."""

    DECLARE_PUBLISHER = 1
    PUBLISH = 2
    PUBLISH_ERROR = 4
    QUERY_SEQUENCE = 5
    SUBSCRIBE = 7
    DELIVER = 8
    CREDIT = 9
    UNSUBSCRIBE = 12
    CREATE = 13
    DELETE = 14
    METADATA = 15
    METADATA_UPDATE = 16
    PEER_PROPERTIES = 17
    SASL_HANDSHAKE = 18
    SASL_AUTHENTICATE = 19
    TUNE = 20
    OPEN = 21
    CLOSE = 22


class Code(enum.IntEnum):
    """The response codes that the client tells apart."""

    OK = 1
    NO_STREAM = 2
    STREAM_EXISTS = 5
    NO_MECHANISM = 7
    WRONG_LOGIN = 8
    LOOPBACK_ONLY = 11
    NO_VIRTUAL_HOST = 12
    ACCESS_REFUSED = 16
    PRECONDITION_FAILED = 17


class Fields:
    """Reads the fields of a frame, one after the other."""

    def __init__(self, data: bytes) -> None:
        self._data = data
        self._at = 0

    def take(self, code: str) -> Any:
        """Return the next field, whose type is a code of the module `struct`."""
        (value,) = struct.unpack_from(f">{code}", self._data, self._at)
        self._at += struct.calcsize(f">{code}")
        return value

    def string(self) -> str:
        return str(self.take(f"{self.take('H')}s"), "utf-8", "replace")


def string(text: str) -> bytes:
    """Return text as a field."""
    data = text.encode()
    return len(data).to_bytes(2) + data


def table(pairs: Mapping[str, str]) -> bytes:
    """Return names and values as a field."""
    return _SIZE.pack(len(pairs)) + b"".join(string(name) + string(value) for name, value in pairs.items())


def message(record: Record) -> bytes:
    """Return a message whose body is the record in MessagePack."""
    body = _encode(record)
    return _DATA + _SIZE.pack(len(body)) + body


def sub_batch(messages: Sequence[bytes], id_: bytes) -> bytes:
    """Return an entry with `messages`. The first gets the message id `id_`, for `Chunk.find`."""
    named = [_properties(id_) + messages[0], *messages[1:]]
    data = b"".join([_SIZE.pack(len(each)) + each for each in named])
    return _SUB_BATCH.pack(_UNCOMPRESSED, len(messages), len(data), len(data)) + data


def _properties(id_: bytes) -> bytes:
    return _PROPERTIES + bytes((len(id_) + 3, 1, _STRING, len(id_))) + id_


class Chunk:
    """The messages at the offsets from `first` up to `end`, which the broker stored at `time`."""

    __slots__ = ("_entries", "data", "end", "first", "time")

    def __init__(self, frame: bytes) -> None:
        self._entries, count, time_ms, first, checksum, size = _CHUNK.unpack_from(frame)
        self.first: int = first
        self.end: int = first + count
        self.time: float = time_ms / 1000
        self.data: bytes = frame[_CHUNK.size : _CHUNK.size + size]
        if zlib.crc32(self.data) != checksum:
            raise ProtocolError(f"the chunk at offset {first} has a wrong checksum")

    def find(self, id_: bytes) -> int | None:
        """Return the offset of the sub-batch with this id, if it is in the chunk."""
        wanted = _properties(id_)
        found = (offsets for offsets, at in self._walk() if self.data.startswith(wanted, at + _SIZE.size))
        return next((offsets.start for offsets in found), None)

    def records(self, start: int) -> Iterator[Stored]:
        """Yield the records from the offset `start` on."""
        data = self.data
        for offsets, begin in self._walk():
            end = begin
            for offset in offsets if offsets.stop > start else ():
                at = end + _SIZE.size
                end = at + _SIZE.unpack_from(data, end)[0]
                if offset >= start:
                    yield Stored(offset, _record(data[at:end]), self.time)

    def _walk(self) -> Iterator[tuple[range, int]]:
        """Yield the offsets of each entry, and where its first message starts in `data`."""
        offset, at = self.first, 0
        for _ in range(self._entries):
            if self.data[at] & _UNCOMPRESSED:
                kind, count, _, size = _SUB_BATCH.unpack_from(self.data, at)
                if kind != _UNCOMPRESSED:
                    raise ProtocolError(f"another program has written compressed messages at offset {offset}")
                at += _SUB_BATCH.size
            else:
                count, size = 1, _SIZE.size + _SIZE.unpack_from(self.data, at)[0]
            yield range(offset, offset + count), at
            offset, at = offset + count, at + size


def _record(data: bytes) -> Record:
    """Return the record in a message. A stray message of another program becomes the value of one."""
    at = len(_PROPERTIES) + 1 + data[len(_PROPERTIES)] if data.startswith(_PROPERTIES) else 0
    try:
        return _read_record(data[at + len(_DATA) + _SIZE.size :])
    except CorruptData:
        return Record(data)  # It ends up in the dead letters, instead of blocking its partition.
