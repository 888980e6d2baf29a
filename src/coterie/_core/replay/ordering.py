"""Fixes the order in which the body of a run receives its records.

A call takes a sequence number when it is about to commit its record. The body receives the records in the
order of these numbers, both the first time and in every replay. Calls can therefore run and commit
concurrently, and a record waits only for the commits with lower numbers. If one of those commits is lost in a
crash, the body has not seen any later record yet, and the number simply stays unused.
"""

import asyncio
from collections import OrderedDict


class Order:
    """The sequence numbers, by position, of the calls whose records the body has not received yet."""

    def __init__(self) -> None:
        self.last: int = 0
        """The highest sequence number assigned so far."""
        self._numbers: OrderedDict[str, int] = OrderedDict()
        self._changes: dict[str, asyncio.Event] = {}  # By position, so that a turn wakes only its own call.

    def __contains__(self, position: str) -> bool:
        return position in self._numbers

    @property
    def next(self) -> str:
        """The position of the call whose record the body receives next, or an empty string."""
        return next(iter(self._numbers), "")

    def number(self, position: str) -> int:
        """Return a call's sequence number, assigning one if necessary.

        A call keeps its first number, because a commit with that number may still arrive.
        """
        if position not in self._numbers:
            self.last += 1
            self._numbers[position] = self.last
        return self._numbers[position]

    def drop(self, position: str) -> None:
        """Remove a call whose record was delivered or never committed, so that the next call can proceed."""
        self._numbers.pop(position, None)
        if self._changes:
            self._wake(position, self.next, "")

    def notify(self) -> None:
        """Wake the task that waits for any change."""
        self._wake("")

    def notify_all(self) -> None:
        """Wake all tasks that are waiting in `changed`."""
        self._wake(*self._changes)

    def _wake(self, *positions: str) -> None:
        for position in positions:
            if change := self._changes.pop(position, None):
                change.set()

    async def changed(self, position: str = "") -> None:
        """Wait until the call at `position` is next or is dropped. By default, wait for any change."""
        await self._changes.setdefault(position, asyncio.Event()).wait()
