"""Watches on an ordered feed of commits, with bounded buffers that fall back to a new snapshot.

An engine publishes every commit once, in order, and provides snapshots. A watch registers with the feed
before it requests its snapshot, and then drops the buffered commits that the snapshot already includes. That
way it misses no commit between the two.
"""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from typing import Protocol

from ...errors import Unavailable
from ...ports.store import Change, ChangeBatch, Watch

MAX_BUFFERED_CHANGES = 4096
"""The most changes that a watch buffers for a slow reader before it drops them and takes a snapshot."""

_RETRY_S = 0.1


class FeedSource(Protocol):
    """The methods that a `Feed` needs from its store."""

    def check(self) -> None:
        """Raise `Unavailable` when the store is closed."""
        ...

    async def snapshot(self, prefix: str) -> tuple[int, ChangeBatch]:
        """Return the position of the last commit in a snapshot of `prefix`, and the snapshot itself.

        The snapshot includes every commit that was published before this call.
        """
        ...


class Feed:
    """Distributes the commits of one store to its watches. Use it only on the event loop's thread."""

    def __init__(self, source: FeedSource, follow: Callable[[], Awaitable[None]]) -> None:
        self.source = source
        self.follow = follow
        """Subscribes to commits. Once it returns, every later commit will be published to this feed."""
        self.watches: dict[FeedWatch, None] = {}

    def publish(self, revision: int, changes: tuple[Change, ...], position: int = 0) -> None:
        """Offer a commit to every watch.

        `position` is the commit's position in publishing order. Pass it if that differs from revision order.
        """
        for watch in self.watches:
            watch.offer(revision, changes, position or revision)

    def concerns(self, keys: Sequence[str]) -> bool:
        """Return whether any watch covers one of `keys`."""
        return any(key.startswith(watch.prefix) for watch in self.watches for key in keys)

    def reset_watch(self) -> None:
        """Reset all watches, because they may have missed commits or the store was closed."""
        for watch in self.watches:
            watch.reset_watch()


class FeedWatch(Watch):
    """A watch on one prefix of a `Feed`. See `ports.store.Watch`."""

    def __init__(self, feed: Feed, prefix: str) -> None:
        self.prefix: str = prefix
        self._feed = feed
        self._buffer: deque[tuple[int, ChangeBatch]] = deque()
        self._buffered = 0
        self._needs_snapshot = True
        self._closed = False
        self._snapshot_position = 0
        """The position of the last snapshot. Commits up to it may still be published, and are skipped."""
        self._snapshot_task: asyncio.Future[tuple[int, ChangeBatch]] | None = None
        self._changed = asyncio.Event()

    def offer(self, revision: int, changes: tuple[Change, ...], position: int) -> None:
        """Buffer the changes of a commit that are under the prefix."""
        if self._needs_snapshot or position <= self._snapshot_position:
            return
        mine = tuple(change for change in changes if change.key.startswith(self.prefix))
        if mine:
            self._buffer.append((position, ChangeBatch(revision, mine)))
            self._buffered += len(mine)
            if self._buffered > MAX_BUFFERED_CHANGES:
                self.reset_watch()
            self._changed.set()

    def reset_watch(self) -> None:
        """Discard the buffered changes, so that the next batch is a snapshot."""
        self._needs_snapshot = True
        self._buffer.clear()
        self._buffered = 0
        self._changed.set()
        if self._snapshot_task is not None:
            self._snapshot_task.cancel()

    async def __anext__(self) -> ChangeBatch:
        while not self._closed:
            self._feed.source.check()
            if self._needs_snapshot:
                snapshot = await self._restart()
                if snapshot is None:
                    continue
                return snapshot
            if self._buffer:
                batch = self._buffer.popleft()[1]
                self._buffered -= len(batch.changes)
                return batch
            self._changed.clear()
            await self._changed.wait()
        raise StopAsyncIteration

    async def _restart(self) -> ChangeBatch | None:
        """Register with the feed and return a snapshot.

        Returns None if the watch was reset in the meantime, or the engine is temporarily unreachable.
        """
        self._feed.watches[self] = None
        self._needs_snapshot = False
        self._snapshot_position = 0
        fetching = self._snapshot_task = asyncio.ensure_future(self._fetch_snapshot())
        try:
            await asyncio.wait([fetching])
            if self._needs_snapshot:
                return None
            if fetching.cancelled():
                raise Unavailable("a request for the watch's snapshot was cancelled")
            position, snapshot = fetching.result()
        except Unavailable:
            self.reset_watch()
            self._feed.source.check()
            await asyncio.sleep(_RETRY_S)  # A watch survives an outage, so retry.
            return None
        except BaseException:
            self.reset_watch()  # Cancelled, or a permanent error. The next read starts over.
            raise
        finally:
            fetching.cancel()
            self._snapshot_task = None
        self._snapshot_position = position
        while self._buffer and self._buffer[0][0] <= position:
            self._buffered -= len(self._buffer.popleft()[1].changes)
        return snapshot

    async def _fetch_snapshot(self) -> tuple[int, ChangeBatch]:
        await self._feed.follow()
        return await self._feed.source.snapshot(self.prefix)

    async def aclose(self) -> None:
        self._closed = True
        self._feed.watches.pop(self, None)
        self.reset_watch()
