"""The state of a request or stream that the two ends of the memory wire share."""

import asyncio
from collections import deque

from coterie._core.errors import CoterieError, DeadlineExceeded, Outcome, Unavailable
from coterie._core.ports.wire import Failure

STREAM_WINDOW = 16
"""How many items of a stream are buffered before its sender waits for the reader."""


class MemoryCall:
    """One call; a request is a stream of one item. Items wait in a bounded buffer."""

    __slots__ = ("_changed", "_ended", "_error", "_items", "_room", "callee", "started", "task")

    def __init__(self, callee: str) -> None:
        self.callee: str = callee
        """The name of the node that handles the call."""
        self.task: asyncio.Task[None] | None = None
        self.started: bool = False
        """Whether the handler has started. Until then, losing the call certainly has no effect."""
        self._items: deque[bytes] = deque()
        self._ended = False
        self._error: Failure | CoterieError | None = None
        self._changed = asyncio.Event()
        self._room = asyncio.Event()

    async def send(self, item: bytes) -> None:
        """Send `item`, once there is room for it in the buffer."""
        while len(self._items) >= STREAM_WINDOW:
            self._room.clear()
            await self._room.wait()
        self._items.append(item)
        self._changed.set()

    async def receive(self) -> bytes | None:
        """Return the next item, or None after the last one. Raises the error that the call ended with."""
        while not self._items:
            if self._error is not None:
                raise self._error
            if self._ended:
                return None
            self._changed.clear()
            await self._changed.wait()
        self._room.set()
        return self._items.popleft()

    def end(self, error: Failure | None = None) -> None:
        """End the call once the reader has received all items."""
        if not self._ended:
            self._ended = True
            self._error = error
            self._changed.set()

    def lose(self, why: str) -> None:
        """End the call at once because the connection is lost."""
        self._abort(Unavailable(why, outcome=self._outcome()))

    def expire(self) -> None:
        """End the call at once because its deadline has passed."""
        self._abort(DeadlineExceeded("the call timed out", outcome=self._outcome()))

    def cancel(self) -> None:
        """Cancel the handler if it still runs, because the caller has left."""
        if self.task is not None:
            self.task.cancel()

    def _outcome(self) -> Outcome:
        return Outcome.UNKNOWN if self.started else Outcome.NOT_APPLIED

    def _abort(self, error: CoterieError) -> None:
        if not self._ended or self._items:
            self._items.clear()
            self._ended = True
            self._error = error
            self._changed.set()
        self.cancel()
