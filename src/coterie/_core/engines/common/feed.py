"""Watches over an ordered feed of commits: bounded buffers that fall back to a new snapshot.

An engine publishes every commit once, in order, and provides snapshots. A watch registers before it asks for
its snapshot and drops what the snapshot holds already, so that it misses nothing between the two.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from typing import Protocol

from ...errors import Unavailable
from ...ports.store import Change, ChangeBatch, Watch

__all__ = ["MAX_BUFFERED_CHANGES", "Feed", "FeedSource", "FeedWatch"]

MAX_BUFFERED_CHANGES = 4096
"""How many changes a watch holds for a slow reader before it forgets them for a new snapshot."""

_RETRY_S = 0.1


class FeedSource(Protocol):
    """What a feed needs of its store."""

    def check(self) -> None:
        """Raise `Unavailable` when the store is closed."""
        ...

    async def snapshot(self, prefix: str) -> tuple[int, ChangeBatch]:
        """Return all entries under `prefix`, and the position of the last commit that they include.

        They are no older than what was published before the call.
        """
        ...


class Feed:
    """The watches of one store. It belongs to the loop's thread."""

    def __init__(self, source: FeedSource, follow: Callable[[], Awaitable[None]]) -> None:
        self.source = source
        self.follow = follow
        """Returns when every commit after it will be published."""
        self.watches: dict[FeedWatch, None] = {}

    def publish(self, revision: int, changes: tuple[Change, ...], position: int = 0) -> None:
        """Offer a commit to every watch.

        `position` is its place in the order of publishing, where that is not the order of revisions.
        """
        for watch in self.watches:
            watch.offer(revision, changes, position or revision)

    def concerns(self, keys: Sequence[str]) -> bool:
        """Return whether somebody watches one of `keys`."""
        return any(key.startswith(watch.prefix) for watch in self.watches for key in keys)

    def lose_track(self) -> None:
        """Let all watches start over: they may have missed something, or the store was closed."""
        for watch in self.watches:
            watch.lose_track()


class FeedWatch(Watch):
    """One follower of a prefix; see `ports.store.Watch`."""

    def __init__(self, feed: Feed, prefix: str) -> None:
        self.prefix: str = prefix
        self._feed = feed
        self._buffer: deque[tuple[int, ChangeBatch]] = deque()
        self._buffered = 0
        self._lost = True
        self._closed = False
        self._seen = 0
        """The position of the last snapshot. Commits that it includes may be published after it."""
        self._beginning: asyncio.Future[tuple[int, ChangeBatch]] | None = None
        self._news = asyncio.Event()

    def offer(self, revision: int, changes: tuple[Change, ...], position: int) -> None:
        """Buffer the changes of a commit that are under the prefix."""
        if self._lost or position <= self._seen:
            return
        mine = tuple(change for change in changes if change.key.startswith(self.prefix))
        if mine:
            self._buffer.append((position, ChangeBatch(revision, mine)))
            self._buffered += len(mine)
            if self._buffered > MAX_BUFFERED_CHANGES:
                self.lose_track()
            self._news.set()

    def lose_track(self) -> None:
        """Forget what is buffered: the next batch is a snapshot."""
        self._lost = True
        self._buffer.clear()
        self._buffered = 0
        self._news.set()
        if self._beginning is not None:
            self._beginning.cancel()

    async def __anext__(self) -> ChangeBatch:
        while not self._closed:
            self._feed.source.check()
            if self._lost:
                snapshot = await self._begin()
                if snapshot is None:
                    continue
                return snapshot
            if self._buffer:
                batch = self._buffer.popleft()[1]
                self._buffered -= len(batch.changes)
                return batch
            self._news.clear()
            await self._news.wait()
        raise StopAsyncIteration

    async def _begin(self) -> ChangeBatch | None:
        """Return a snapshot; None if track was lost again, or the engine cannot be reached for now."""
        self._feed.watches[self] = None
        self._lost = False
        self._seen = 0
        beginning = self._beginning = asyncio.ensure_future(self._ask())
        try:
            await asyncio.wait([beginning])
            if self._lost:
                return None
            if beginning.cancelled():
                raise Unavailable("something that the snapshot waited for was cancelled")
            position, snapshot = beginning.result()
        except Unavailable:
            self.lose_track()
            self._feed.source.check()
            await asyncio.sleep(_RETRY_S)  # a watch outlives an outage
            return None
        except BaseException:
            self.lose_track()  # Cancelled, or refused for good: whoever asks again starts over.
            raise
        finally:
            beginning.cancel()
            self._beginning = None
        self._seen = position
        while self._buffer and self._buffer[0][0] <= position:
            self._buffered -= len(self._buffer.popleft()[1].changes)
        return snapshot

    async def _ask(self) -> tuple[int, ChangeBatch]:
        await self._feed.follow()
        return await self._feed.source.snapshot(self.prefix)

    async def aclose(self) -> None:
        self._closed = True
        self._feed.watches.pop(self, None)
        self.lose_track()
