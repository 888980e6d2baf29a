"""Watches on the table of changes. One poll serves all watches of a client."""

from __future__ import annotations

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

__all__ = ["SpannerStore"]

_QUICK_S, _IDLE_S = 0.025, 2.5
"""The pause between polls after a change, and what it grows to while nothing happens."""
_GROWTH = 1.5
_MAX_CHANGES = 10_000
"""If a poll finds this many changes, the watches start over with snapshots."""
_MAX_GAP_US = 3600 * 10**6
"""They also do if the last poll was this long ago. Spanner keeps changes for a day."""


class SpannerStore(BaseRecordStore):
    """`Store` on Spanner. Call `open` before its first use."""

    def __init__(
        self, server: Spanner, config: SpannerConfig, guarantees: StoreGuarantees, entropy: Entropy
    ) -> None:
        super().__init__(server, config, guarantees, entropy)
        self._spanner = server
        self._feed = Feed(self, self._follow)
        self._after = 0
        """All changes up to this revision were published. It is 0 while nobody watches."""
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
                self._after, self._expiries = now, self._spanner.client.expiries
        self._spanner.wrote.set()  # A new watch is often followed by a change.

    async def _poll(self) -> None:
        wake, pause_s = self._spanner.wrote, _IDLE_S
        while True:
            await asyncio.sleep(_QUICK_S)
            await wait_at_most(wake, pause_s - _QUICK_S)
            pause_s = _QUICK_S if wake.is_set() else min(_IDLE_S, pause_s * _GROWTH)
            wake.clear()
            if not self._feed.watches:
                self._after, pause_s = 0, _IDLE_S
            elif self._after and await self._publish():
                pause_s = _QUICK_S

    async def _publish(self) -> bool:
        """Publish new changes, and return whether there were any."""
        try:
            changes, now = await self.requests.read(partial(self._spanner.changes, self._after, _MAX_CHANGES))
        except CoterieError:  # With its next snapshot, each watch waits out an outage, or raises the error.
            return self._start_over()
        is_same_database = self._expiries == self._spanner.client.expiries
        if len(changes) == _MAX_CHANGES or now - self._after > _MAX_GAP_US or not is_same_database:
            return self._start_over()
        self._after, version = now, attrgetter("version")
        # Commits on different keys may have the same timestamp. They then share a batch.
        for revision, together in groupby(sorted(changes, key=version), version):
            self._feed.publish(revision, tuple(together))
        return bool(changes)

    def _start_over(self) -> bool:
        self._after = 0
        self._feed.reset_watch()
        return False
