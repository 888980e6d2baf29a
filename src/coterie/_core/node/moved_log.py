"""Serves topics that were copied from another engine: events keep their offsets and times."""

from collections.abc import Callable, Coroutine, Mapping, Sequence
from typing import Any

from ..ports import Log, Store
from ..ports.log import Bounds, LogGuarantees, Record, Segment, Stored
from .moved import MovedStore, read_move

_HEADER = "coterie-moved"


def copied(stored: Stored) -> Record:
    """Return a record to append to another engine, with a header for its original offset and time."""
    header = _HEADER, f"{stored.offset} {stored.time!r}"
    return Record(stored.record.value, stored.record.key, (*stored.record.headers, header))


def original(stored: Stored, base: int) -> Stored:
    """Restore a copied record's offset and time. A record appended after the move gets `base` added."""
    record = stored.record
    if record.headers and record.headers[-1][0] == _HEADER:
        offset, _, time = record.headers[-1][1].partition(" ")
        return Stored(int(offset), Record(record.value, record.key, record.headers[:-1]), float(time))
    return Stored(stored.offset + base, record, stored.time)


async def serve_moved_log(log: Log | None, store: Store, app: str) -> Log | None:
    """Return the Log for an app, wrapped in a `MovedLog` if `store` records that topics were copied."""
    move = await read_move(store, app) if log is not None and isinstance(store, MovedStore) else None
    return log if log is None or move is None or not move.ends else MovedLog(log, move.ends)


class MovedLog:
    """A `Log` that presents copied records with their original offsets and times.

    Anything that refers to an offset, such as a consumer group's position or an event's id, therefore stays
    valid after the move. `ends` has a pair for each partition: the offset at which the copy ended in this
    engine, and in the source.
    """

    def __init__(self, inner: Log, ends: Mapping[str, Sequence[tuple[int, int]]]) -> None:
        self._inner = inner
        self._ends = ends
        self.create: Callable[[str, int], Coroutine[Any, Any, None]] = inner.create
        self.topics: Callable[[], Coroutine[Any, Any, dict[str, int]]] = inner.topics
        self.delete: Callable[[str], Coroutine[Any, Any, None]] = inner.delete
        self.close: Callable[[], Coroutine[Any, Any, None]] = inner.close

    @property
    def guarantees(self) -> LogGuarantees:
        return self._inner.guarantees

    def base(self, topic: str, partition: int) -> int:
        """Return the amount to add to the offsets of records that were appended after the move."""
        end, source_end = self._end(topic, partition)
        return source_end - end

    def _end(self, topic: str, partition: int) -> tuple[int, int]:
        ends = self._ends.get(topic, ())
        return ends[partition] if 0 <= partition < len(ends) else (0, 0)

    async def append(self, topic: str, partition: int, records: Sequence[Record]) -> int:
        return await self._inner.append(topic, partition, records) + self.base(topic, partition)

    async def read(self, topic: str, partition: int, offset: int, *, limit: int = 1000) -> Segment:
        start = await self._find(topic, partition, offset)
        base = self.base(topic, partition)
        segment = await self._inner.read(topic, partition, start, limit=limit)
        records = tuple(original(stored, base) for stored in segment.records)
        if segment.next_offset >= self._end(topic, partition)[0]:
            return Segment(records, segment.next_offset + base)
        return Segment(records, records[-1].offset + 1 if records else offset)

    async def wait(self, topic: str, partition: int, offset: int) -> None:
        await self._inner.wait(topic, partition, await self._find(topic, partition, offset))

    async def bounds(self, topic: str, partition: int) -> Bounds:
        bounds = await self._inner.bounds(topic, partition)
        base = self.base(topic, partition)
        first = bounds.first + base
        if bounds.first < self._end(topic, partition)[0]:
            oldest = (await self._inner.read(topic, partition, bounds.first, limit=1)).records
            first = original(oldest[0], base).offset if oldest else bounds.next + base
        return Bounds(first, bounds.next + base)

    async def trim(self, topic: str, partition: int, before: int) -> None:
        await self._inner.trim(topic, partition, await self._find(topic, partition, before))

    async def _find(self, topic: str, partition: int, offset: int) -> int:
        """Translate an offset of the source into this engine's offset.

        All records before the result have an original offset that is less than `offset`.
        """
        end, source_end = self._end(topic, partition)
        if offset >= source_end:
            return offset - source_end + end
        low = 0
        high = end
        middle = max(0, offset - source_end + end)  # This first guess is correct unless the source had gaps.
        while low < high:
            found = (await self._inner.read(topic, partition, middle, limit=1)).records
            known = original(found[0], source_end - end).offset if found else source_end
            if known == offset:
                return found[0].offset
            if known > offset:
                high = middle
            else:
                low = found[0].offset + 1
            middle = (low + high) // 2
        return low
