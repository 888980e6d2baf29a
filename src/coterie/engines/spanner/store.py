"""The Store on Spanner. Its watches poll the table of changes, and one poll serves all of them."""

import asyncio
from functools import partial
from itertools import groupby
from operator import attrgetter

from coterie._core.concurrency.background import wait_at_most
from coterie._core.engines.common.feed import Feed, FeedWatch
from coterie.engines.api import ChangeBatch, Entropy, StoreGuarantees, Watch
from coterie.errors import CoterieError

from ..records import END, KEY
from ..records.store import BaseRecordStore
from ..records.watch import snapshot_of
from .config import SpannerConfig
from .server import Spanner

_MIN_POLL_S = 0.025
"""The pause between polls right after a change."""
_MAX_POLL_S = 2.5
"""The longest pause between polls, which is reached while nothing changes."""
_GROWTH = 1.5
_MAX_CHANGES = 10_000
"""If a poll finds this many changes, the watches start over with snapshots."""
_MAX_GAP_US = 3600 * 10**6
"""Watches restart from a snapshot after this long without a poll. Spanner keeps changes for a day."""


class SpannerStore(BaseRecordStore):
    """`Store` on Spanner. Call `open` before its first use."""

    def __init__(
        self, server: Spanner, config: SpannerConfig, guarantees: StoreGuarantees, entropy: Entropy
    ) -> None:
        super().__init__(server, config, guarantees, entropy)
        self._spanner = server
        self._feed = Feed(self, self._follow)
        self._after = 0
        """The revision up to which changes were delivered to the watches, or 0 while there are no watches."""
        self._expiries = 0

    async def open(self) -> None:
        await super().open()
        self.background.run("the poller of Spanner", self._poll)

    async def close(self) -> None:
        self._closed = True
        self._feed.reset_watch()
        await super().close()

    async def snapshot(self, prefix: str) -> tuple[int, ChangeBatch]:
        """Return all entries under a prefix, with the revision of the read."""
        start = self.start_of(prefix)
        records, now = await self.requests.read(partial(self._spanner.scan, start, start + END, None))
        return now, snapshot_of(records, now)

    def _watch(self, prefix: str) -> Watch:
        return FeedWatch(self._feed, prefix)

    async def _follow(self) -> None:
        if not self._after:
            _, now = await self.requests.read(partial(self._spanner.scan, KEY, KEY + b"\0", 1))
            if not self._after:
                self._after = now
                self._expiries = self._spanner.client.expiries
        self._spanner.wrote.set()  # A new watch is often followed by a change.

    async def _poll(self) -> None:
        wake = self._spanner.wrote
        pause_s = _MAX_POLL_S
        while True:
            await asyncio.sleep(_MIN_POLL_S)
            await wait_at_most(wake, pause_s - _MIN_POLL_S)
            pause_s = _MIN_POLL_S if wake.is_set() else min(_MAX_POLL_S, pause_s * _GROWTH)
            wake.clear()
            if not self._feed.watches:
                self._after = 0
                pause_s = _MAX_POLL_S
            elif self._after and await self._publish():
                pause_s = _MIN_POLL_S

    async def _publish(self) -> bool:
        """Publish new changes, and return whether there were any."""
        try:
            changes, now = await self.requests.read(partial(self._spanner.changes, self._after, _MAX_CHANGES))
        except CoterieError:  # With its next snapshot, each watch waits out an outage, or raises the error.
            self._restart_watches()
            return False
        is_same_database = self._expiries == self._spanner.client.expiries
        if len(changes) == _MAX_CHANGES or now - self._after > _MAX_GAP_US or not is_same_database:
            self._restart_watches()
            return False
        self._after = now
        version = attrgetter("version")
        # Commits on different keys may have the same timestamp. They then share a batch.
        for revision, together in groupby(sorted(changes, key=version), version):
            self._feed.publish(revision, tuple(together))
        return bool(changes)

    def _restart_watches(self) -> None:
        self._after = 0
        self._feed.reset_watch()
