"""The watches of a memory store: bounded buffers that fall back to a new snapshot."""

import asyncio
from collections import deque
from typing import Protocol

from ...ports.store import ChangeBatch, Watch

MAX_BUFFERED_CHANGES = 1024
"""The most changes that a watch buffers for a slow reader before it starts over with a snapshot."""


class Watchable(Protocol):
    """The source of a watch's snapshots and commits."""

    def refresh(self) -> None:
        """Bring the entries up to date. Raises `Unavailable` if there will be no more commits."""

    def snapshot(self, prefix: str) -> ChangeBatch:
        """Return all entries under `prefix`."""
        ...

    def follow(self, watch: MemoryWatch) -> None:
        """Offer every later commit to `watch`."""

    def unfollow(self, watch: MemoryWatch) -> None:
        """Offer no more commits to `watch`."""


class MemoryWatch(Watch):
    """A watch of one prefix. The store offers it commits from its first `__anext__` to its `aclose`."""

    __slots__ = ("_buffer", "_buffered", "_changed", "_closed", "_needs_snapshot", "_store", "prefix")

    def __init__(self, store: Watchable, prefix: str) -> None:
        self.prefix: str = prefix
        self._store = store
        self._buffer: deque[ChangeBatch] = deque()
        self._buffered = 0
        self._needs_snapshot = True
        self._closed = False
        self._changed = asyncio.Event()

    def offer(self, batch: ChangeBatch) -> None:
        """Buffer the changes of one commit under the prefix."""
        if not self._needs_snapshot:
            self._buffer.append(batch)
            self._buffered += len(batch.changes)
            if self._buffered > MAX_BUFFERED_CHANGES:
                self._needs_snapshot = True
                self._clear()
        self._changed.set()

    def wake(self) -> None:
        """Let a waiting `__anext__` notice that the store is closed."""
        self._changed.set()

    async def __anext__(self) -> ChangeBatch:
        while not self._closed:
            self._store.refresh()
            if self._needs_snapshot:
                self._store.follow(self)
                self._needs_snapshot = False
                return self._store.snapshot(self.prefix)
            if self._buffer:
                batch = self._buffer.popleft()
                self._buffered -= len(batch.changes)
                return batch
            self._changed.clear()
            await self._changed.wait()
        raise StopAsyncIteration

    async def aclose(self) -> None:
        self._closed = True
        self._store.unfollow(self)
        self._clear()
        self._changed.set()

    def _clear(self) -> None:
        self._buffer.clear()
        self._buffered = 0
