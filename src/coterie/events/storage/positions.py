"""Finds the offset at which to start reading, and detects partitions that were recreated or restored."""

import re
import zlib
from collections.abc import Iterable, Mapping
from datetime import UTC, datetime
from typing import Any, Literal

import msgspec

from coterie._core.ports.log import Log, Stored
from coterie._core.ranges import parse_age
from coterie.errors import InvalidArgument, InvalidConfiguration

from ..definition import TopicDefinition
from ..external.log import ExternalLog

Start = Literal["earliest", "latest"] | datetime | int | Mapping[int, int]
"""Where reading begins: at the oldest event, after the latest, at a time, at the same offset in every
partition, or at an offset for each partition. A partition that is not named begins at its oldest event."""

_SAME_TIME_S = 0.0005


def checked_start(start: Start, topic: TopicDefinition[Any]) -> Start:
    """Return `start`; raise `InvalidConfiguration` if it is not a valid start position for `topic`."""
    if isinstance(start, datetime):
        if start.tzinfo is None:
            raise InvalidConfiguration(
                f"the time {start} has no time zone", hint="use an aware datetime, such as datetime.now(UTC)"
            )
    elif start not in ("earliest", "latest"):
        offsets: Mapping[int, object] = start if isinstance(start, Mapping) else {0: start}
        if any(type(each) is not int or each < 0 for each in (*offsets, *offsets.values())):
            raise InvalidConfiguration(
                'start must be "earliest", "latest", a time, an offset or offsets by partition, got '
                f"{start!r}"
            )
        if max(offsets, default=0) >= topic._declared_partitions and not topic.at:
            raise InvalidConfiguration(
                f"a partition of {topic!r} must be between 0 and {topic._declared_partitions - 1}, got "
                f"{max(offsets)}"
            )
    return start


async def start_of(log: Log, topic: str, partition: int, start: Start) -> int:
    """Return the offset at which a reader begins. An offset beyond the end of the partition means its end."""
    if isinstance(start, datetime):
        if isinstance(log, ExternalLog):  # Producers choose the timestamps, so they are not in order.
            return await log.external.offset_at(partition, start.timestamp())
        return await find_time(log, topic, partition, start.timestamp())
    bounds = await log.bounds(topic, partition)
    if isinstance(start, str):
        return bounds.first if start == "earliest" else bounds.next
    offset = start if isinstance(start, int) else start.get(partition, 0)
    return min(bounds.next, offset or bounds.first)  # Not every engine's offsets begin at 0.


class Mark(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The fingerprint of a record in the app's own Log. An external topic has an id instead.

    Finding a different record at its offset later shows that the partition was recreated or restored.
    """

    offset: int
    time: float
    checksum: int

    @classmethod
    def of(cls, stored: Stored) -> Mark:
        return cls(stored.offset, stored.time, zlib.crc32(stored.record.value))


async def mark_before(log: Log, topic: str, partition: int, offset: int) -> tuple[Mark, ...]:
    """Return the fingerprint of a record before `offset`: the previous one, else the oldest, else none."""
    if not offset:
        return ()
    for at in (offset - 1, 0):
        found = (await log.read(topic, partition, at, limit=1)).records
        if found and found[0].offset < offset:
            return (Mark.of(found[0]),)
    return ()


async def replaced_from(log: Log, topic: str, partition: int, marks: Iterable[Mark]) -> int | None:
    """Detect whether a partition was recreated, or restored from a backup, since `marks` were read from it.

    If so, return the offset of its first new record. Otherwise return None.
    """
    for mark in marks:
        found = (await log.read(topic, partition, mark.offset, limit=1)).records
        if found and found[0].offset == mark.offset:
            now = Mark.of(found[0])
            is_same = now.checksum == mark.checksum and abs(now.time - mark.time) < _SAME_TIME_S
        elif not found and (await log.bounds(topic, partition)).next <= mark.offset:
            is_same = False
        else:  # The record may merely have been deleted. In that case, no record before it is newer.
            oldest = (await log.read(topic, partition, 0, limit=1)).records
            is_same = not any(
                each.offset < mark.offset and each.time > mark.time + _SAME_TIME_S for each in oldest
            )
        if not is_same:
            return await find_time(log, topic, partition, mark.time + _SAME_TIME_S)
    return None


def count_events(start: int, end: int) -> int:
    """Return about how many events lie between two offsets. Offsets may have gaps."""
    return max(0, end - start)


async def find_time(log: Log, topic: str, partition: int, time: float) -> int:
    """Return the offset of the first event that was appended at `time`, in seconds since 1970, or later."""
    bounds = await log.bounds(topic, partition)
    low = bounds.first
    high = bounds.next
    while low < high:
        middle = (low + high) // 2
        records = (await log.read(topic, partition, middle, limit=1)).records
        if records and records[0].time < time:
            low = records[0].offset + 1
        else:
            high = middle
    return low


def parse_start(text: str, now: float) -> Start:
    """Parse a start position typed by a user. A time without a zone is in UTC; ages count from `now`."""
    if text in {"earliest", "latest"}:
        return "earliest" if text == "earliest" else "latest"
    if re.fullmatch(r"[0-9]{1,15}", text):
        return int(text)
    age_s = parse_age(text)
    if age_s is not None:
        return datetime.fromtimestamp(max(0, now - age_s), UTC)
    try:
        time = datetime.fromisoformat(text)
    except ValueError:
        hint = "write earliest, latest, an offset, an age such as 10m, or a time such as 2026-12-01T12:00Z"
        raise InvalidArgument(f"invalid start position {text[:60]!r}", hint=hint) from None
    return time if time.tzinfo else time.replace(tzinfo=UTC)
