"""`LocalReplica`: reads and writes this node's own copies, for its program and for other processes."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import AsyncGenerator, Collection, Iterator, Mapping
from contextlib import asynccontextmanager
from typing import TypeAlias

from coterie._core.concurrency.background import wait_at_most
from coterie._core.ports.context import current
from coterie.errors import CoterieError, Outcome, Overloaded, Unavailable

from ..crdt import CrdtEntries, Dot, unpack
from .changes import Mutator
from .durable import Durable
from .follower import ReplicaFollower
from .messenger import Counters
from .spec import describe_log

__all__ = [
    "POLL_S",
    "LocalFeed",
    "LocalReplica",
    "Row",
    "Written",
    "engine_in_time",
    "page_of",
    "patience_s",
    "scan",
]

Row: TypeAlias = tuple[str, CrdtEntries]
Written: TypeAlias = tuple[CrdtEntries, Dot | None]
"""The entries of a key after an update, and the update's dot unless it has changed nothing."""

PATIENCE_S = 5.0
POLL_S = 5.0
MAX_FEEDS = 10_000
MAX_FEED_KEYS = 10_000
_FEED_S = 30.0
_PAGE_KEYS = 1000
_PAGE_BYTES = 512 * 1024


def patience_s() -> float:
    """Return how long to wait for the engine. The caller should learn the reason before its deadline."""
    deadline = current().deadline
    left_s = PATIENCE_S if deadline is None else 0.9 * (deadline - asyncio.get_running_loop().time())
    return min(PATIENCE_S, left_s)


@asynccontextmanager
async def engine_in_time(
    follower: ReplicaFollower, *, has_written: bool, wait_s: float | None = None
) -> AsyncGenerator[None, None]:
    """Limit a wait for the engine, and give its errors the outcome of the whole operation."""
    outcome = Outcome.UNKNOWN if has_written else Outcome.NOT_APPLIED
    hint = (
        "the change is stored and will spread, so repeat it only if that does no harm"
        if has_written
        else "try again; without fresh= and durable=, and outside of steps and handlers, the map works alone"
    )
    try:
        async with asyncio.timeout(wait_s := patience_s() if wait_s is None else wait_s):
            yield
    except TimeoutError:
        reason = follower.problem or f"it did not answer in {wait_s:.3g} s"
        message = f"that needs the engine of {follower.replica}: {reason}"
        raise Unavailable(message, hint=hint, outcome=outcome) from None
    except CoterieError as error:
        error.outcome = outcome
        raise


class LocalFeed:
    """The keys with a prefix that have changed since a watcher last asked."""

    def __init__(self, copy: Durable, prefix: str) -> None:
        self.expires: float = 0.0
        self._copy, self._view, self._prefix = copy, copy.view, prefix
        self._keys: dict[str, None] = {}
        self._changed = asyncio.Event()
        self._is_whole = True
        copy.listeners.append(self._note)

    def _note(self, keys: Collection[str]) -> None:
        if self._copy.view is not self._view or len(self._keys) > MAX_FEED_KEYS:
            self._is_whole = False
        else:
            self._keys.update((key, None) for key in keys if key.startswith(self._prefix))
        if self._keys or not self._is_whole:
            self._changed.set()

    async def poll(self) -> list[Row] | None:
        """Wait up to `POLL_S` for changed keys. Return None if some were missed."""
        await wait_at_most(self._changed, POLL_S)
        return page_of(self._take()) if self._is_whole else None

    def _take(self) -> Iterator[Row]:
        for key in list(self._keys):
            del self._keys[key]
            yield key, self._view.get(key)
        self._changed.clear()

    def close(self) -> None:
        """Stop collecting."""
        self._is_whole = False
        self._changed.set()
        self._copy.listeners.remove(self._note)


class LocalReplica:
    """The copies of the node `name`, by log."""

    def __init__(self, name: str, followers: Mapping[str, ReplicaFollower], counters: Counters) -> None:
        self.name: str = name
        self._followers = followers
        self._counters = counters
        self._feeds: dict[str, LocalFeed] = {}
        self._time = asyncio.get_running_loop().time

    def follower(self, log: str) -> ReplicaFollower:
        """Return the follower of a log. Raises `Unavailable` if this program has no such map."""
        if log not in self._followers:
            message = f"{self.name} does not declare {describe_log(log):.120}"
            raise Unavailable(message, outcome=Outcome.NOT_APPLIED)
        return self._followers[log]

    async def read(self, log: str, key: str, *, fresh: bool, wait_s: float | None = None) -> CrdtEntries:
        """Return the entries of a key. With `fresh`, read the Log to its end first."""
        follower = self.follower(log)
        if fresh:
            async with engine_in_time(follower, has_written=False, wait_s=wait_s):
                await follower.read_to_end()
        return follower.replica.view.get(key)

    async def write(self, log: str, key: str, mutate: Mutator, *, durable: bool) -> Written:
        """Change a key. With `durable`, read the Log to its end first, and wait until it has the change."""
        if durable:
            await self.read(log, key, fresh=True)
        return await self.change(log, key, mutate, durable=durable)

    async def change(
        self, log: str, key: str, mutate: Mutator, *, durable: bool, wait_s: float | None = None
    ) -> Written:
        """Like `write`, without reading first."""
        follower = self.follower(log)
        entries, dot = await follower.replica.write(key, mutate)
        self._counters.updates += dot is not None
        if durable:  # Even without a change: the caller relies on the value that it has seen.
            async with engine_in_time(follower, has_written=dot is not None, wait_s=wait_s):
                await follower.delivered(follower.replica.view.ahead.copy())
        return entries, dot

    def scan(self, log: str, prefix: str) -> AsyncGenerator[Row, None]:
        """Yield the keys that start with `prefix`, in order, from a snapshot."""
        return scan(self.follower(log).replica, prefix)

    def page(self, log: str, prefix: str, after: str) -> list[Row]:
        """Return the next of those keys above `after`."""
        rows = self.follower(log).replica.view.snapshot().items(prefix, after)
        return page_of((key, unpack(packed)) for key, packed in rows)

    async def subscribe(self, watcher: str, log: str, prefix: str) -> None:
        """Begin to collect changed keys for `poll`."""
        self.unsubscribe(watcher)
        if len(self._feeds) >= MAX_FEEDS:
            raise Overloaded(f"{self.name} has {MAX_FEEDS:,} watches already", hint="watch wider prefixes")
        self._feeds[watcher] = LocalFeed(self.follower(log).replica, prefix)
        self._feeds[watcher].expires = self._time() + _FEED_S

    async def poll(self, watcher: str) -> list[Row] | None:
        """See `LocalFeed.poll`."""
        if (feed := self._feeds.get(watcher)) is None:
            return None
        feed.expires = self._time() + _FEED_S
        return await feed.poll()

    def unsubscribe(self, watcher: str) -> None:
        """Stop collecting for a watcher."""
        if (feed := self._feeds.pop(watcher, None)) is not None:
            feed.close()

    def expire(self) -> None:
        """Unsubscribe the watchers that no longer poll."""
        for watcher in [name for name, feed in self._feeds.items() if feed.expires < self._time()]:
            self.unsubscribe(watcher)


async def scan(copy: Durable, prefix: str) -> AsyncGenerator[Row, None]:
    """Yield the keys that start with `prefix`, in order, from a snapshot. Other tasks run in between."""
    for count, (key, packed) in enumerate(copy.view.snapshot().items(prefix), 1):
        yield key, unpack(packed)
        if count % _PAGE_KEYS == 0:
            await asyncio.sleep(0)


def page_of(rows: Iterator[Row]) -> list[Row]:
    """Return as many of the next rows as fit into one message."""
    page, size = [], 0
    for key, entries in itertools.islice(rows, _PAGE_KEYS):
        page.append((key, entries))
        size += len(key) + sum(len(path) + len(content) + 20 for path, _, _, content in entries)
        if size > _PAGE_BYTES:
            break
    return page
