"""`History`: the recent changes of a log, kept for the peers that lack them. No I/O."""

from __future__ import annotations

import heapq
import itertools
from collections.abc import Iterator, Mapping
from typing import TypeAlias

import msgspec

from ..crdt import VersionVector
from ..crdt.dots import Dot, Positive
from .uploads import UPLOAD, read_spans

__all__ = ["Change", "History", "Numbers"]

Numbers: TypeAlias = dict[Positive, Positive]
"""A version vector in a record or a message."""

_OVERHEAD_BYTES = 300
"""About how much memory a change takes besides its key and its delta."""


class Change(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One update of one key, as it is stored and sent. `writer` and `number` are its dot."""

    key: str
    writer: Positive
    number: Positive
    delta: bytes
    time_ms: int
    """When it was written, by its writer's clock. Only reports use it."""

    @property
    def dots(self) -> list[Dot]:
        """Its own dot and, of an upload, the last dot of each writer that it stands for."""
        dots = [(self.writer, self.number)]
        if self.key == UPLOAD:
            dots += [(writer, last) for writer, (_, last) in read_spans(self.delta)[1].items()]
        return dots

    @property
    def size(self) -> int:
        """About how many bytes of memory it takes."""
        return len(self.key) + len(self.delta) + _OVERHEAD_BYTES


class History:
    """Holds every change above `floor`, and the order in which they were applied: causes before effects."""

    def __init__(self) -> None:
        self.floor: VersionVector = VersionVector()
        self.size: int = 0
        """About how many bytes of memory the changes take."""
        self._by_writer: dict[int, list[tuple[int, Change]]] = {}
        self._positions = itertools.count()

    def __len__(self) -> int:
        return sum(map(len, self._by_writer.values()))

    def __iter__(self) -> Iterator[Change]:
        return self._above(self.floor)

    def copy(self) -> History:
        """Return a snapshot to iterate over."""
        other = History()
        other.floor = self.floor.copy()
        other._by_writer = {writer: rows[:] for writer, rows in self._by_writer.items()}
        return other

    def append(self, change: Change) -> None:
        """Add the newest change."""
        writer = change.writer
        if change.number != self.floor.get(writer, 0) + len(self._by_writer.get(writer, ())) + 1:
            self.truncate({writer: change.number - 1})
        self._by_writer.setdefault(writer, []).append((next(self._positions), change))
        self.size += change.size

    def since(self, seen: VersionVector) -> Iterator[Change] | None:
        """Return the changes that `seen` lacks, or None if some are gone. Consume them before you await."""
        return self._above(seen) if seen.dominates(self.floor) else None

    def _above(self, seen: VersionVector) -> Iterator[Change]:
        runs = [
            map(rows.__getitem__, range(seen.get(writer, 0) - self.floor.get(writer, 0), len(rows)))
            for writer, rows in self._by_writer.items()
        ]
        return (change for _, change in heapq.merge(*runs))

    def truncate(self, upto: Mapping[int, int]) -> None:
        """Drop the changes that `upto` covers."""
        for writer, number in upto.items():
            if (count := number - self.floor.get(writer, 0)) > 0:
                self.floor[writer] = number
                rows = self._by_writer.get(writer, [])
                self.size -= sum(change.size for _, change in rows[:count])
                del rows[:count]
                if not rows:
                    self._by_writer.pop(writer, None)

    def shrink(self, size: int) -> None:
        """Drop the oldest changes until at most `size` bytes are left."""
        upto, excess = {}, self.size - size
        for change in self:
            if excess <= 0:
                break
            upto[change.writer] = change.number
            excess -= change.size
        self.truncate(upto)
