"""The `Event` class, and the headers with which events are stored in the Log."""

from collections.abc import Callable, Mapping
from datetime import UTC, datetime
from typing import Any

import msgspec

from coterie._core.codec import PayloadHook
from coterie._core.codec.records import record_decoder
from coterie._core.ports.log import Record, Stored
from coterie.engines.api.external import ESCAPE, TOMBSTONE, as_bytes
from coterie.errors import InvalidArgument

ID = "id"
APPLICATION_ID = ESCAPE + ID
"""The name under which an application's own `id` header is stored, unless the topic is external."""
NUMBER = "number"
"""The header with an event's sequence number in the outbox. The relay may append an event twice."""
ONLY = "only"
"""The header that names the only group to which a replayed event is delivered, such as `billing`.

If the handler had effects the first time, the offset of their journal follows: `billing@17`.
"""
JOURNAL = "coterie-journal"
"""The dead-letter header with the offset under which the handler's effects are journaled."""
OMITTED = "coterie-omitted"
"""The header of a dead letter that only points to its event, because the event is too large to copy."""
TIME = "coterie-time"
"""The header with an event's publish time, if that was long before the event reached the Log."""
RESERVED = frozenset({JOURNAL, NUMBER, ONLY})
"""The headers that control consumers. An application's own headers with these names are `escaped`."""
PARTITION = "coterie-partition"
"""The header of a replayed dead letter that must return to the partition that has its journal."""
OFFSET = "coterie-offset"
"""The header with the original offset of an event that is queued or journaled under a negative one."""
BODY = "coterie-body"
"""The header with the digest of a value that is kept in the Store: see `storage/bodies.py`."""
FED = "coterie-fed"
"""The header of an event that a test has added in the role of another program."""
WITHOUT_REGISTRY = ("coterie-format", "msgpack")
"""The header of an event that a test has encoded as MessagePack, because its format needs a registry."""
LOCAL_SCHEMA = (WITHOUT_REGISTRY[0], "local")
"""The header of an event that a test has encoded in its format, with a schema id that no registry has."""
_HIDDEN = RESERVED | {TOMBSTONE[0], WITHOUT_REGISTRY[0], BODY, FED, OFFSET, PARTITION, TIME}
_LAST_TIME = datetime(9999, 1, 1, tzinfo=UTC).timestamp()
"""The upper bound for event times. Kafka producers can set timestamps that `datetime` cannot hold."""

encode: Callable[[object], bytes] = msgspec.msgpack.Encoder().encode


class Event[E](msgspec.Struct, frozen=True, kw_only=True, dict=True):
    """An event's value together with its metadata.

    A handler gets an equal event in every attempt, so it may pass the event to a task or a transaction.
    """

    value: E
    key: str
    """Events with the same key are handled in the order in which they were published."""
    id: str
    """The event's id, which stays the same when the event is redelivered."""
    time: datetime
    """When the event was published."""
    partition: int
    offset: int
    attempt: int = 1
    """The number of this attempt to handle the event. Attempts that fail due to an outage do not count.

    The number is not a part of the event's value. In a copy, such as the argument of a task, it is 1.
    """
    headers: Mapping[str, str] = {}
    """The headers as strings. For a repeated name, this has the last value."""
    raw_headers: tuple[tuple[str, bytes], ...] = ()
    """All headers in their original order, as the bytes that were published."""

    @property
    def raw_key(self) -> bytes:
        """The key as the bytes that were published."""
        return as_bytes(self.key)

    def __repr__(self) -> str:
        fields = ", ".join(f"{name}={getattr(self, name)!r}" for name in self.__struct_fields__)
        return f"Event({fields})"


_attempt_field: Callable[[Event[Any]], int] = vars(Event)["attempt"].__get__


def _attempt_of(event: Event[Any]) -> int:
    """Return the number that `event_of` has put beside the fields, which are all that is encoded."""
    return vars(event).get("attempt") or _attempt_field(event)


Event.attempt = property(_attempt_of)  # type: ignore[assignment]


def journal_of(event: Stored) -> int:
    """Return the offset under which the effects of an event are recorded.

    For a replayed dead letter with effects, that is the offset of the original event.
    """
    _, at, offset = header(event.record, ONLY).partition("@")
    return int(offset) if at and offset.removeprefix("-").isdigit() else event.offset


def offset_of(event: Stored) -> int:
    """Return the offset of an event in its partition, also if it is replayed from the Store."""
    return event.offset if event.offset >= 0 else int(header(event.record, OFFSET))


def is_for_group(record: Record, group: str) -> bool:
    """Return whether a group gets an event, which it does unless that was replayed for another one."""
    return header(record, ONLY).partition("@")[0] in {"", group}


def time_of(event: Stored) -> float:
    """Return when an event was published for the first time, in seconds since 1970."""
    micros = header(event.record, TIME)
    if micros.isdecimal() and len(micros) < 20:
        return int(micros) / 1e6
    return event.time


read_outgoing: Callable[[bytes], Record] = record_decoder(Record, "an event in the outbox")


def with_header(record: Record, name: str, text: str) -> Record:
    """Return a record with one more header."""
    return Record(record.value, record.key, (*record.headers, (name, text)))


def without_body(record: Record) -> Record:
    """Return a record without its value, if that is kept in the Store.

    It then claims to hold MessagePack. So a reader that does not know `BODY` makes it a dead letter, even in
    a format for which an empty value is valid.
    """
    if not record.value or not header(record, BODY):
        return record
    return Record(b"", record.key, (WITHOUT_REGISTRY, *record.headers))


def header(record: Record, name: str) -> str:
    """Return the last value of a header, or "". Coterie adds its headers after the application's."""
    for each, text in reversed(record.headers):
        if each == name:
            return text
    return ""


def given_id(record: Record) -> str:
    """Return the id with which an event was published, or an empty string."""
    return header(record, ID)


def escaped(name: str) -> str:
    """Return the name under which an application's header is stored, which never clashes with Coterie's."""
    ours = name in RESERVED or (name.startswith("coterie-") and name != TOMBSTONE[0])
    return ESCAPE + name if ours else name


def unescaped(name: str) -> str:
    """Reverse `escaped`: return the header name that the application used."""
    return name.removeprefix(ESCAPE)


def number_of(record: Record) -> int:
    """Return an event's sequence number in the outbox, or 0 if it did not go through the outbox."""
    number = header(record, NUMBER)
    return int(number) if number.isdecimal() else 0


def checked_id(id_: object) -> str:
    """Return an event id given by the application; raise `InvalidArgument` unless it is a valid string."""
    if not isinstance(id_, str):
        raise InvalidArgument(f"the id of an event must be a str, got {id_!r:.60}", hint="pass str(...)")
    if id_.encode(errors="replace").decode() != id_:
        raise InvalidArgument(f"the id {id_!a:.60} is not valid Unicode")
    return id_


def default_id(topic: str, partition: int, offset: int, event: Stored) -> str:
    """Return the id for an event that was published without one.

    The id includes the time, because a Log that was restored from a backup reuses offsets.
    """
    return f"{topic}/{partition}/{offset}/{round(time_of(event) * 1e6) // 1_000_000}"


def event_of[E](
    value: E, topic: str, partition: int, stored: Stored, attempt: int = 1, *, hook: PayloadHook
) -> Event[E]:
    """Build the `Event` that a handler receives for a stored record."""
    record = stored.record
    id_ = header(record, ID)
    shown = [each for each in record.headers if each[0] not in _HIDDEN]
    # A replayed event may carry a generated id that it did not have when it was published.
    had_none = id_.startswith(f"{topic}/") and header(record, ONLY)
    if id_ and (had_none or APPLICATION_ID in dict(shown)):
        shown.remove((ID, id_))
    headers = [(unescaped(name), text) for name, text in shown]
    if hook.is_active:  # As in a dead letter.
        headers = [(name, hook.decode_text(text)) for name, text in headers]
    offset = journal_of(stored)
    if min(offset, stored.offset) < 0:
        offset = int(header(record, OFFSET))
    event = Event(
        value=value,
        key=record.key,
        id=id_ or default_id(topic, partition, offset_of(stored), stored),
        time=datetime.fromtimestamp(min(max(time_of(stored), 0), _LAST_TIME), UTC),
        partition=partition,
        offset=offset,
        headers=dict(headers),
        raw_headers=tuple([(name, as_bytes(text)) for name, text in headers]),
    )
    if attempt > 1:
        vars(event)["attempt"] = attempt
    return event
