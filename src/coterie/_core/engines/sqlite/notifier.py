"""Notifies this process's watches and waiting log readers of commits made by any process."""

from collections.abc import Iterable

from ...ports.store import Change
from ..common.feed import Feed
from ..common.waiters import Waiters


class Notifier:
    """Delivers changes to watches and log readers. Use it only on the event loop's thread."""

    def __init__(self) -> None:
        self.feed: Feed | None = None
        """The store's feed of watches. None until the store is created."""
        self.readers: Waiters[tuple[str, int]] = Waiters()
        """Callers that wait for new records, by topic and partition."""

    @property
    def watched(self) -> bool:
        """Whether there are watches."""
        return self.feed is not None and bool(self.feed.watches)

    def prefixes(self) -> tuple[str, ...]:
        """Return the prefixes that are watched."""
        if self.feed is not None:
            return tuple(sorted({watch.prefix for watch in self.feed.watches}))
        return ()

    def publish(self, commits: Iterable[tuple[int, tuple[Change, ...]]]) -> None:
        """Publish the revisions and changes of commits, in order, to the watches."""
        if self.feed is not None:
            for revision, changes in commits:
                self.feed.publish(revision, changes)

    def resync(self) -> None:
        """Restart every watch from a snapshot and wake all readers, because commits may have been missed."""
        if self.feed is not None:
            self.feed.reset_watch()
        self.readers.wake_all()
