"""A watch that reads its whole prefix again after each change."""

import asyncio
from collections.abc import AsyncGenerator, Callable

from coterie._core.concurrency.background import cancel_and_wait, ignore_error
from coterie.engines.api import Change, ChangeBatch, Watch
from coterie.errors import Unavailable

from .server import StoredRecord

_States = AsyncGenerator[tuple[list[StoredRecord], int]]
_RETRY_S = 0.25


def snapshot_of(records: list[StoredRecord], revision: int) -> ChangeBatch:
    """Return the result of a scan as the snapshot of a watch."""
    changes = tuple(Change(each.key[1:].decode(), each.value, each.version) for each in records)
    return ChangeBatch(revision, changes, snapshot=True)


class RescanWatch(Watch):
    """A watch that yields a full snapshot after each change. It reads on demand, so it needs no buffer.

    `check` raises if the store is closed. While the watch is in `running`, closing must `interrupt` it.
    """

    def __init__(
        self, states: Callable[[], _States], check: Callable[[], None], running: dict[RescanWatch, None]
    ) -> None:
        self._open_states = states
        self._check = check
        self._running = running
        self._states: _States | None = None
        self._reading: asyncio.Task[ChangeBatch] | None = None
        """The task that reads the next batch. It survives a cancelled `__anext__`, so no batch is lost."""
        self._closed = False

    async def __anext__(self) -> ChangeBatch:
        while not self._closed:
            self._check()
            if self._reading is None:
                self._running[self] = None
                self._reading = asyncio.create_task(self._read(), name="watching the Store")
                self._reading.add_done_callback(ignore_error)
            reading = self._reading
            await asyncio.wait([reading])
            self._reading = None
            if not reading.cancelled():
                return reading.result()
        raise StopAsyncIteration

    async def _read(self) -> ChangeBatch:
        while True:
            states = self._states or self._distinct_states()
            self._states = None  # An error ends the generator, so it is kept only after a success.
            try:
                state = await anext(states)
            except Unavailable:  # A watch outlives an outage.
                await asyncio.sleep(_RETRY_S)
            else:
                self._states = states
                return snapshot_of(*state)

    async def _distinct_states(self) -> _States:
        last = None
        states = self._open_states()
        try:
            async for records, revision in states:
                if records != last:
                    last = records
                    yield records, revision
        finally:
            await states.aclose()

    async def interrupt(self) -> None:
        """Stop reading, and wake the reader."""
        self._running.pop(self, None)
        await cancel_and_wait([self._reading] if self._reading else [])
        states = self._states
        if states is not None:
            self._states = None
            await states.aclose()

    async def aclose(self) -> None:
        self._closed = True
        await self.interrupt()
