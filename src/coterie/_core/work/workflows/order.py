"""`Order`: in which order the body of a run gets its records.

A call takes a number when it is about to commit its record, and the body gets the records in the order of
their numbers: the first time, and in every replay. So calls run and commit side by side, and a record only
waits for the commits with lower numbers. If one of those is lost in a crash, the body has not seen a later
record yet, and the number stays unused.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Callable

from ...errors import Conflict
from ...kernel import Journal, StepRecord
from ...kernel.executions import FinalStep
from ...kernel.executions.pages import Send
from ...ports.store import Commit
from .records import UNDO

__all__ = ["NumberedStep", "Order"]


class Order:
    """The calls that have a number, and whose records the body has yet to get, by position."""

    def __init__(self, last: int = 0) -> None:
        self._last = last
        self._numbers: OrderedDict[str, int] = OrderedDict()
        self._changed = asyncio.Event()

    def __contains__(self, position: str) -> bool:
        return position in self._numbers

    @property
    def next(self) -> str:
        """The position of the call whose turn it is, or nothing."""
        return next(iter(self._numbers), "")

    def number(self, position: str) -> int:
        """Return the number of a call. It keeps its first one: a commit with it may still arrive."""
        if position not in self._numbers:
            self._last += 1
            self._numbers[position] = self._last
        return self._numbers[position]

    def drop(self, position: str) -> None:
        """Let the next call have its turn: the body has the record, or there is none with this number."""
        self._numbers.pop(position, None)
        self.notify()

    def notify(self) -> None:
        """Wake those who wait in `changed`."""
        self._changed.set()
        self._changed.clear()

    async def changed(self) -> None:
        """Wait until it may be another call's turn, or somebody calls `notify`."""
        await self._changed.wait()


class NumberedStep(FinalStep):
    """A transaction as a step. `detail` takes a number, so it is called at the commit."""

    def __init__(
        self, journal: Journal, key: str, name: str, detail: Callable[[], bytes], order: Order
    ) -> None:
        super().__init__(journal, key, StepRecord(name))
        self._detail = detail
        self._order = order
        self._position = key.removeprefix(journal.prefix).removesuffix(UNDO)

    @property
    def detail(self) -> bytes:
        """The detail of the record in its last commit."""
        return self._record.detail

    async def commit(self, commit: Commit, send: Send, answer: bytes = b"", pending: str = "") -> int:
        may_have_committed = self._position in self._order
        self._record = StepRecord(self._record.name, b"", self._detail())
        try:
            return await super().commit(commit, send, answer, pending)
        except Conflict:
            if not may_have_committed:  # No other record is to wait while its function runs again.
                self._order.drop(self._position)
            raise
