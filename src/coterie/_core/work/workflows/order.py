"""`Order`: in which order the body of a run gets its records.

A call takes a number when it is about to commit its record, and the body gets the records in the order of
their numbers: the first time, and in every replay. So calls run and commit side by side, and a record only
waits for the commits with lower numbers. If one of those is lost in a crash, the body has not seen a later
record yet, and the number stays unused.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict

__all__ = ["Order"]


class Order:
    """The calls that have a number, and whose records the body has yet to get, by position."""

    def __init__(self) -> None:
        self.last: int = 0
        """The highest number so far."""
        self._numbers: OrderedDict[str, int] = OrderedDict()
        self._changed: asyncio.Event | None = None  # Most runs never wait for a turn.

    def __contains__(self, position: str) -> bool:
        return position in self._numbers

    @property
    def next(self) -> str:
        """The position of the call whose turn it is, or nothing."""
        return next(iter(self._numbers), "")

    def number(self, position: str) -> int:
        """Return the number of a call. It keeps its first one: a commit with it may still arrive."""
        if position not in self._numbers:
            self.last += 1
            self._numbers[position] = self.last
        return self._numbers[position]

    def drop(self, position: str) -> None:
        """Let the next call have its turn: the body has the record, or there is none with this number."""
        self._numbers.pop(position, None)
        self.notify()

    def notify(self) -> None:
        """Wake those who wait in `changed`."""
        if self._changed is not None:
            self._changed.set()
            self._changed = None

    async def changed(self) -> None:
        """Wait until it may be another call's turn, or somebody calls `notify`."""
        self._changed = self._changed or asyncio.Event()
        await self._changed.wait()
