"""The `Log` port: durable, partitioned, append-only sequences of records.

Consumer groups, committed offsets and retries are not part of this port. They are built on the Store, so that
they work the same on every engine, and so that an offset can be committed together with other writes.

A conformance suite checks the contract:

* `append` returns after the records are as durable as `guarantees.durability` says. It appends all records
  or none, in order and contiguously.
* The offsets of a partition only increase and are never reused. There may be gaps.
* `read` returns records in the order of their offsets, and skips no record that was not trimmed.
* A record never changes, and stays readable until it is trimmed.
* After `trim` has returned, no client can read the trimmed records.
"""

from collections.abc import Sequence
from typing import Protocol

import msgspec

from ..errors import InvalidArgument, NotFound, TooLarge
from .guarantees import Durability, SharingScope
from .store import validate_key


class Record(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True, gc=False):
    """A `value` with an optional partition `key` and optional small `headers`."""

    value: bytes
    key: str = ""
    headers: tuple[tuple[str, str], ...] = ()


class Stored(msgspec.Struct, frozen=True, gc=False):
    """A record in a partition. `time` is when it was appended, in seconds since 1970, for display only."""

    offset: int
    record: Record
    time: float


class Segment(msgspec.Struct, frozen=True, gc=False):
    """The result of a `read`: records, and the offset for the next `read`."""

    records: tuple[Stored, ...]
    next_offset: int


class Bounds(msgspec.Struct, frozen=True, gc=False):
    """The offset of the oldest record, and the smallest offset that the next record can get."""

    first: int
    next: int


class LogGuarantees(msgspec.Struct, frozen=True, kw_only=True):
    """The guarantees and limits of a Log. A starting node checks them against the app's declarations."""

    engine: str
    durability: Durability
    scope: SharingScope
    max_record_bytes: int = 1024 * 1024
    """The limit for the value, key and headers of one record together."""
    max_append_records: int = 1000
    max_partitions: int = 1024
    notes: tuple[str, ...] = ()


class Log(Protocol):
    """Durable, partitioned, append-only storage. The module docstring states the contract.

    Every method may raise `Unavailable`, `NotFound` for a topic or partition that does not exist, and
    `InvalidArgument` or `TooLarge`.
    """

    @property
    def guarantees(self) -> LogGuarantees: ...

    async def create(self, topic: str, partitions: int) -> None:
        """Create `topic` with `partitions` partitions (at least 1), unless it exists.

        Raises `Conflict` if the topic exists with a different number of partitions.
        """
        ...

    async def topics(self) -> dict[str, int]:
        """Return the number of partitions of each topic."""
        ...

    async def append(self, topic: str, partition: int, records: Sequence[Record]) -> int:
        """Append `records` (at least one), and return the offset of the last."""
        ...

    async def read(self, topic: str, partition: int, offset: int, *, limit: int = 1000) -> Segment:
        """Return up to `limit` records (1 to 10,000), starting at `offset`. Does not wait for new records.

        If the record at `offset` was trimmed, reading starts at the oldest remaining record.
        """
        ...

    async def wait(self, topic: str, partition: int, offset: int) -> None:
        """Return when there is a record at `offset` or after it. There is no timeout."""
        ...

    async def bounds(self, topic: str, partition: int) -> Bounds:
        """Return where the partition begins and ends."""
        ...

    async def trim(self, topic: str, partition: int, before: int) -> None:
        """Delete the records with offsets below `before`. Their offsets are not used again."""
        ...

    async def delete(self, topic: str) -> None:
        """Delete `topic` and all its records. Does nothing if there is no such topic."""
        ...

    async def close(self) -> None:
        """Release all resources. Calls in flight raise `Unavailable`. Idempotent."""
        ...


def validate_records(records: Sequence[Record], guarantees: LogGuarantees) -> None:
    """Raise `InvalidArgument` or `TooLarge` unless `records` can be appended in one call."""
    if not records:
        raise InvalidArgument("append needs at least one record")
    if len(records) > guarantees.max_append_records:
        raise TooLarge(
            f"an append must have at most {guarantees.max_append_records} records, got {len(records)}"
        )
    for record in records:
        if not isinstance(record.value, bytes):
            raise InvalidArgument(f"a record's value must be bytes, got {type(record.value).__name__}")
        if type(record.key) is not str:
            raise InvalidArgument(f"a record's key must be a str, got {record.key!r}")
        size = len(record.value)
        # Fast path: almost every key is valid ASCII, so avoid the function call.
        if record.key.isascii() and "\0" not in record.key:
            size += len(record.key)
        else:
            validate_key(record.key, guarantees.max_record_bytes)
            size += len(record.key.encode())
        for name, text in record.headers:
            size += len(name.encode()) + len(text.encode())
        if size > guarantees.max_record_bytes:
            raise TooLarge(
                f"a record of the log has {size} bytes; the limit is {guarantees.max_record_bytes}"
            )


def validate_topic(topic: str, partitions: int, guarantees: LogGuarantees) -> None:
    """Raise `InvalidArgument` or `TooLarge` unless the topic name and partition count are valid."""
    validate_key(topic, 255)
    if type(partitions) is not int or not 1 <= partitions <= guarantees.max_partitions:
        raise InvalidArgument(
            f"the topic {topic!r} must have between 1 and {guarantees.max_partitions} partitions, got "
            f"{partitions!r}"
        )


def validate_limit(limit: int) -> None:
    """Raise `InvalidArgument` unless `limit` is valid for `Log.read`."""
    if type(limit) is not int or not 1 <= limit <= 10_000:
        raise InvalidArgument(f"limit must be between 1 and 10,000, got {limit!r}")


def validate_partition(topic: str, partition: int) -> None:
    """Raise `InvalidArgument` for an invalid topic name, or `NotFound` for an impossible partition number."""
    try:
        topic.encode()
    except AttributeError, UnicodeEncodeError:
        raise InvalidArgument(f"a topic's name must be a str of valid Unicode, got {topic!r}") from None
    if type(partition) is not int or not 0 <= partition < 2**31:
        raise NotFound(f"a partition number must be at least 0, got {partition!r}")


def no_partition(topic: str, partition: int, partitions: int) -> NotFound:
    """Return the error for a missing partition. `partitions` is 0 if the topic itself does not exist."""
    if not partitions:
        return NotFound(f"there is no topic {topic!r}", hint="create it first")
    return NotFound(f"the topic {topic!r} has partitions 0 to {partitions - 1}, not {partition}")


def clamp_offset(offset: int) -> int:
    """Clamp `offset` to the range that every engine can store. No partition reaches the upper limit."""
    if type(offset) is not int:
        raise InvalidArgument(f"an offset must be an int, got {offset!r}")
    return max(0, min(offset, 2**52))
