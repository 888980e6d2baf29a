"""`LocalReplica`: reads, writes and watches this node's replicas, for local code and for clients."""

import asyncio
import itertools
from collections.abc import AsyncGenerator, Collection, Iterator, Mapping
from contextlib import asynccontextmanager

from coterie._core.concurrency.background import wait_at_most
from coterie._core.ports.context import current
from coterie.errors import CoterieError, Outcome, Overloaded, Unavailable

from ...crdt import CrdtEntries, Dot, unpack
from ..peers.messenger import Counters
from ..persistence.follower import ReplicaFollower
from ..spec import describe_log
from ..state.changes import Mutator
from ..state.durable import Durable

type Row = tuple[str, CrdtEntries]
type Written = tuple[CrdtEntries, Dot | None]
"""The entries of a key after an update, and the update's dot unless it has changed nothing."""

PATIENCE_S = 5.0
POLL_S = 5.0
MAX_FEEDS = 10_000
MAX_FEED_KEYS = 10_000
_FEED_S = 30.0
_PAGE_KEYS = 1000
_PAGE_BYTES = 512 * 1024


def engine_timeout_s() -> float:
    """Return how long to wait for the engine: briefly enough to report why before the call's deadline."""
    deadline = current().deadline
    if deadline is None:
        return PATIENCE_S
    return min(PATIENCE_S, 0.9 * (deadline - asyncio.get_running_loop().time()))


@asynccontextmanager
async def engine_timeout(
    follower: ReplicaFollower, *, has_written: bool, wait_s: float | None = None
) -> AsyncGenerator[None]:
    """Raise `Unavailable` if the enclosed wait for the engine takes too long.

    Errors get the outcome `UNKNOWN` if the operation `has_written`, and `NOT_APPLIED` otherwise.
    """
    if has_written:
        outcome = Outcome.UNKNOWN
        hint = "the change is stored and will spread, so repeat it only if that does no harm"
    else:
        outcome = Outcome.NOT_APPLIED
        hint = (
            "try again; without fresh= and durable=, and outside of steps and handlers, the map does not "
            "need the engine"
        )
    if wait_s is None:
        wait_s = engine_timeout_s()
    try:
        async with asyncio.timeout(wait_s):
            yield
    except TimeoutError:
        reason = follower.problem or f"the engine did not respond within {wait_s:.3g} s"
        message = f"this operation requires the engine of {follower.replica}: {reason}"
        raise Unavailable(message, hint=hint, outcome=outcome) from None
    except CoterieError as error:
        error.outcome = outcome
        raise


class LocalFeed:
    """Collects the keys under a prefix that have changed since a watcher last polled."""

    def __init__(self, copy: Durable, prefix: str) -> None:
        self.expires: float = 0.0
        self._copy = copy
        self._view = copy.view
        self._prefix = prefix
        self._keys: dict[str, None] = {}
        self._changed = asyncio.Event()
        self._is_complete = True
        copy.listeners.append(self._on_change)

    def _on_change(self, keys: Collection[str]) -> None:
        if self._copy.view is not self._view or len(self._keys) > MAX_FEED_KEYS:
            self._is_complete = False
        else:
            self._keys.update((key, None) for key in keys if key.startswith(self._prefix))
        if self._keys or not self._is_complete:
            self._changed.set()

    async def poll(self) -> list[Row] | None:
        """Wait up to `POLL_S` for changed keys. Return None if some were missed."""
        await wait_at_most(self._changed, POLL_S)
        return page_of(self._drain()) if self._is_complete else None

    def _drain(self) -> Iterator[Row]:
        for key in list(self._keys):
            del self._keys[key]
            yield key, self._view.get(key)
        self._changed.clear()

    def close(self) -> None:
        """Stop collecting changed keys, and wake a waiting `poll`."""
        self._is_complete = False
        self._changed.set()
        self._copy.listeners.remove(self._on_change)


class LocalReplica:
    """Reads, writes and watches the replicas of this node. Each method selects a replica by its log."""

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
            async with engine_timeout(follower, has_written=False, wait_s=wait_s):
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
        """Change a key without catching up first. With `durable`, wait until the Log has the change."""
        follower = self.follower(log)
        entries, dot = await follower.replica.write(key, mutate)
        if dot is not None:
            self._counters.updates += 1
        if durable:  # Even without a change: the caller relies on the value that it has seen.
            async with engine_timeout(follower, has_written=dot is not None, wait_s=wait_s):
                await follower.delivered(follower.replica.view.ahead.copy())
        return entries, dot

    def scan(self, log: str, prefix: str) -> AsyncGenerator[Row]:
        """Yield the keys that start with `prefix`, in order, from a snapshot."""
        return scan(self.follower(log).replica, prefix)

    def page(self, log: str, prefix: str, after: str) -> list[Row]:
        """Return one page of the rows whose keys start with `prefix` and sort after `after`."""
        rows = self.follower(log).replica.view.snapshot().items(prefix, after)
        return page_of((key, unpack(packed)) for key, packed in rows)

    async def subscribe(self, watcher: str, log: str, prefix: str) -> None:
        """Begin to collect changed keys for `poll`."""
        self.unsubscribe(watcher)
        if len(self._feeds) >= MAX_FEEDS:
            raise Overloaded(
                f"{self.name} has reached its limit of {MAX_FEEDS:,} watches", hint="watch wider prefixes"
            )
        self._feeds[watcher] = LocalFeed(self.follower(log).replica, prefix)
        self._feeds[watcher].expires = self._time() + _FEED_S

    async def poll(self, watcher: str) -> list[Row] | None:
        """Long-poll for a watcher's changed keys. Return None if it has expired or has missed changes."""
        feed = self._feeds.get(watcher)
        if feed is None:
            return None
        feed.expires = self._time() + _FEED_S
        return await feed.poll()

    def unsubscribe(self, watcher: str) -> None:
        """End a watcher's subscription, if it has one."""
        feed = self._feeds.pop(watcher, None)
        if feed is not None:
            feed.close()

    def expire(self) -> None:
        """Unsubscribe the watchers that no longer poll."""
        for watcher in [name for name, feed in self._feeds.items() if feed.expires < self._time()]:
            self.unsubscribe(watcher)


async def scan(copy: Durable, prefix: str) -> AsyncGenerator[Row]:
    """Yield the keys that start with `prefix`, in order, from a snapshot. Other tasks run in between."""
    for count, (key, packed) in enumerate(copy.view.snapshot().items(prefix), 1):
        yield key, unpack(packed)
        if count % _PAGE_KEYS == 0:
            await asyncio.sleep(0)


def page_of(rows: Iterator[Row]) -> list[Row]:
    """Return as many of the next rows as fit into one message."""
    page = []
    size = 0
    for key, entries in itertools.islice(rows, _PAGE_KEYS):
        page.append((key, entries))
        size += len(key) + sum(len(path) + len(content) + 20 for path, _, _, content in entries)
        if size > _PAGE_BYTES:
            break
    return page
