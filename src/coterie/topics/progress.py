"""How far a group has come in a partition, and which event is next. No I/O.

Events are done in any order, but those with the same key one after the other. The cursor says: all events
below `position` are done, except those that are `open`. So an event that fails for a long time delays only
its key, and costs a few bytes.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection

import msgspec

from ..codec import record_decoder
from ..ports.log import Stored

__all__ = ["Cursor", "Item", "Progress", "read_cursor"]


class Cursor(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True, gc=False):
    """How far a group has come in a partition."""

    position: int
    """All events with smaller offsets are done,"""
    open: tuple[int, ...] = ()
    """except these."""
    number: int = 0
    """The greatest number from the outbox among the events before the position."""

    @property
    def committed(self) -> int:
        """The oldest offset that is not done."""
        return min(self.open, default=self.position)


read_cursor: Callable[[bytes], Cursor] = record_decoder(Cursor, "how far a group has come")


class Item(msgspec.Struct, eq=False):
    """An event that was read and is not done."""

    offset: int
    key: str
    number: int
    """The greatest number from the outbox up to this event."""
    stored: Stored | None
    """None while it waits behind a failing one: then it is read again."""
    failures: int = 0


class Progress:
    """The events of one partition that are under way, for a group whose last `cursor` is given."""

    def __init__(self, cursor: Cursor, *, ordered: bool = True) -> None:
        self.ready: deque[Item] = deque()
        """What can be handled now."""
        self.open: dict[int, Item] = {}
        """All that was read and is not done, by offset."""
        self.held: int = 0
        """How many of them are in memory with their values."""
        self._position = cursor.position
        self._number = cursor.number
        self._ordered = ordered
        self._waiting: dict[str, deque[Item]] = {}
        """What waits behind an event with the same key."""
        self._failing: set[str] = set()

    def add(self, item: Item) -> None:
        """Take an event that was read."""
        self.open[item.offset] = item
        self.held += 1
        if not (self._ordered and item.key):
            self.ready.append(item)
        elif item.key not in self._waiting:
            self._waiting[item.key] = deque()
            self.ready.append(item)
        else:
            if item.key in self._failing:
                self._drop_value(item)
            self._waiting[item.key].append(item)

    def fail(self, item: Item) -> None:
        """Note that an event will be tried again later: `ready` does not get it, nor others with its key."""
        item.failures += 1
        if self._ordered and item.key and item.key not in self._failing:
            self._failing.add(item.key)
            for each in self._waiting[item.key]:
                self._drop_value(each)

    def load(self, item: Item, stored: Stored) -> None:
        """Take the value of an event that was dropped."""
        item.stored = stored
        self.held += 1

    def done(self, item: Item) -> None:
        """Note that an event is done, and let the next one with its key be handled."""
        del self.open[item.offset]
        self._drop_value(item)
        self.skip(item.offset, item.number)
        if self._ordered and item.key:
            self._failing.discard(item.key)
            waiting = self._waiting[item.key]
            if waiting:
                self.ready.append(waiting.popleft())
            else:
                del self._waiting[item.key]

    def skip(self, offset: int, number: int) -> None:
        """Note that nobody has to handle the event at `offset`."""
        if offset >= self._position:
            self._position, self._number = offset + 1, max(number, self._number)

    def cursor(self) -> Cursor:
        """Return how far the group has come."""
        position = self._position
        return Cursor(
            position, tuple(sorted(offset for offset in self.open if offset < position)), self._number
        )

    def is_done(self, offset: int) -> bool:
        """Return whether the cursor says that an event is done."""
        return offset < self._position and offset not in self.open

    def _drop_value(self, item: Item) -> None:
        if item.stored is not None:
            item.stored = None
            self.held -= 1


def covered(keys: Collection[str], prefix: str, progress: Progress) -> list[str]:
    """Return the keys of records under `prefix` that the cursor makes unnecessary."""
    return [key for key in keys if progress.is_done(int(key[len(prefix) :].partition("/")[0]))]
