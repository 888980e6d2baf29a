"""Events, and how they are kept in the Log."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from datetime import UTC, datetime
from typing import Any, Generic, TypeVar

import msgspec

from ..codec import record_decoder
from ..ports.log import Record, Stored

__all__ = [
    "NUMBER",
    "ONLY",
    "Event",
    "encode",
    "event_of",
    "number_of",
    "read_outgoing",
]

E = TypeVar("E")

ID = "id"
NUMBER = "number"
"""The header with the place of an event among those that came through the outbox. It may be written twice."""
ONLY = "only"
"""The header that names the one group that is to get an event again."""

encode: Callable[[Any], bytes] = msgspec.msgpack.Encoder().encode


class Event(msgspec.Struct, Generic[E], frozen=True, kw_only=True):
    """An event with all that is known of it."""

    value: E
    key: str
    """Events with the same key are handled in their order."""
    id: str
    """The same whenever the event is handled again."""
    time: datetime
    """When it was published."""
    partition: int
    offset: int
    attempt: int = 1
    """How often this node has tried to handle it, with this time."""
    headers: Mapping[str, str] = {}


read_outgoing: Callable[[bytes], Record] = record_decoder(Record, "an event in the outbox")


def with_header(record: Record, name: str, text: str) -> Record:
    """Return a record with one more header."""
    return Record(record.value, record.key, (*record.headers, (name, text)))


def header(record: Record, name: str) -> str:
    """Return a header, or nothing."""
    return next((text for each, text in record.headers if each == name), "") if record.headers else ""


def number_of(record: Record) -> int:
    """Return the place of an event among those that came through the outbox, or 0."""
    number = header(record, NUMBER)
    return int(number) if number.isdecimal() else 0


def event_of(value: E, topic: str, partition: int, stored: Stored, attempt: int = 1) -> Event[E]:
    """Return an event for its handler."""
    record = stored.record
    return Event(
        value=value,
        key=record.key,
        id=header(record, ID) or f"{topic}/{partition}/{stored.offset}",
        time=datetime.fromtimestamp(stored.time, UTC),
        partition=partition,
        offset=stored.offset,
        attempt=attempt,
        headers={name: text for name, text in record.headers if name not in {NUMBER, ONLY}},
    )
