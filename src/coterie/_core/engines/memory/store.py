"""The reference implementation of the `Store` port.

A commit is atomic because it awaits nothing between its first check and its last write. The store belongs
to one event loop and is not safe for use from several threads.
"""

import asyncio
from bisect import bisect_left, bisect_right, insort
from collections.abc import Iterable, Iterator

from ...errors import Outcome, Unavailable
from ...ports.clock import Clock
from ...ports.store import (
    ABSENT,
    Change,
    ChangeBatch,
    Commit,
    Entry,
    Page,
    StoreGuarantees,
    Watch,
    validate_commit,
    validate_key,
    validate_prefix,
    validate_scan,
    validate_ttl,
)
from ..common.commits import lease_lost, range_changed, stale_token, version_conflict
from .guarantees import STORE
from .leases import Leases
from .watches import MemoryWatch


class MemoryStore:
    """A `Store` in the memory of one process. Several nodes in that process may share an instance."""

    def __init__(self, *, clock: Clock) -> None:
        self._clock = clock
        self._revision = 0
        self._entries: dict[str, Entry] = {}
        self._keys: list[str] = []  # The keys of `_entries`, sorted. Python compares by code point.
        self._tokens: dict[str, int] = {}  # The greatest token committed under each fence.
        self._leases = Leases()
        self._watches: dict[MemoryWatch, None] = {}  # A dict, unlike a set, has a deterministic order.
        self._timer: asyncio.TimerHandle | None = None
        self._closed = False

    @property
    def guarantees(self) -> StoreGuarantees:
        return STORE

    async def get(self, key: str) -> Entry | None:
        validate_key(key, STORE.max_key_bytes)
        self.refresh()
        return self._entries.get(key)

    async def scan(self, prefix: str, *, after: str = "", limit: int = 1000) -> Page:
        validate_scan(prefix, after, limit)
        self.refresh()
        entries: list[Entry] = []
        for entry in self._entries_under(prefix, after):
            if len(entries) == limit:
                page = Page(tuple(entries), self._revision, more=True)
                await asyncio.sleep(0)  # Let other tasks run before the next page.
                return page
            entries.append(entry)
        return Page(tuple(entries), self._revision, more=False)

    async def commit(self, commit: Commit) -> int:
        validate_commit(commit, STORE)
        # On a real engine, a concurrent commit may be applied first. Yielding for one event loop iteration
        # allows the same here. A caller that is cancelled at this point has written nothing.
        await asyncio.sleep(0)
        self.refresh()
        self._check(commit)
        for fence in commit.fences:
            self._tokens[fence.name] = max(fence.token, self._tokens.get(fence.name, 0))
        return self._write(commit)

    async def grant(self, ttl_s: float) -> int:
        validate_ttl(ttl_s, STORE)
        self.refresh()
        lease = self._leases.grant(ttl_s, self._clock.monotonic())
        self._set_timer()
        return lease

    async def renew(self, lease: int) -> None:
        self.refresh()
        self._leases.renew(lease, self._clock.monotonic())

    async def revoke(self, lease: int) -> None:
        self.refresh()
        self._end_lease(lease)

    def watch(self, prefix: str) -> Watch:
        validate_prefix(prefix)
        return MemoryWatch(self, prefix)

    async def close(self) -> None:
        self._closed = True
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        for watch in self._watches:
            watch.wake()
        self._watches.clear()

    def statistics(self) -> dict[str, int | float | str]:
        """Return counters for `Engine.statistics`."""
        return {
            "store_revision": self._revision,
            "store_keys": len(self._keys),
            "store_leases": len(self._leases),
            "store_watches": len(self._watches),
        }

    # Methods for `MemoryWatch`

    def refresh(self) -> None:
        """Remove expired leases and their entries. Raises `Unavailable` if the store is closed.

        Every operation calls this first, so that no entry outlives its lease even if the timer fires late.
        """
        if self._closed:
            raise Unavailable("the store is closed", outcome=Outcome.NOT_APPLIED)
        now = self._clock.monotonic()
        if now >= self._leases.next_expiry:
            for lease in self._leases.due(now):
                self._end_lease(lease)

    def follow(self, watch: MemoryWatch) -> None:
        """Offer every later commit to `watch`."""
        self._watches[watch] = None

    def unfollow(self, watch: MemoryWatch) -> None:
        """Offer no more commits to `watch`."""
        self._watches.pop(watch, None)

    def entries(self) -> Iterable[Entry]:
        """Return all entries, for a simulator that inspects the Store."""
        return self._entries.values()

    def snapshot(self, prefix: str) -> ChangeBatch:
        """Return a snapshot of all current entries under `prefix`."""
        changes = (Change(entry.key, entry.value, entry.version) for entry in self._entries_under(prefix))
        return ChangeBatch(self._revision, tuple(changes), snapshot=True)

    def _entries_under(self, prefix: str, after: str = "") -> Iterator[Entry]:
        keys = self._keys
        for index in range(max(bisect_left(keys, prefix), bisect_right(keys, after)), len(keys)):
            if not keys[index].startswith(prefix):
                return
            yield self._entries[keys[index]]

    def _check(self, commit: Commit) -> None:
        for fence in commit.fences:
            latest = self._tokens.get(fence.name, 0)
            if fence.token < latest:
                raise stale_token(fence.name, fence.token, latest)
        for check in commit.checks:
            entry = self._entries.get(check.key)
            version = ABSENT if entry is None else entry.version
            if version != check.version:
                raise version_conflict(check.key, check.version, version)
        for read in commit.ranges:
            count = sum(not read.last or entry.key <= read.last for entry in self._entries_under(read.prefix))
            if count != read.count:
                raise range_changed(read.prefix, read.count, count)
        for put in commit.puts:
            if put.lease and put.lease not in self._leases:
                raise lease_lost(put.lease)

    def _write(self, commit: Commit) -> int:
        deleted = [key for key in commit.deletes if key in self._entries]
        if not commit.puts and not deleted:
            return self._revision
        self._revision += 1
        changes = []
        for put in commit.puts:
            self._put_entry(Entry(put.key, put.value, self._revision, put.lease))
            changes.append(Change(put.key, put.value, self._revision))
        self._publish(changes + self._remove(deleted))
        return self._revision

    def _put_entry(self, entry: Entry) -> None:
        known = self._entries.get(entry.key)
        if known is None:
            insort(self._keys, entry.key)
        elif known.lease:
            self._leases.detach(known.lease, entry.key)
        self._entries[entry.key] = entry
        if entry.lease:
            self._leases.attach(entry.lease, entry.key)

    def _remove(self, keys: Iterable[str]) -> list[Change]:
        changes = []
        for key in keys:
            lease = self._entries.pop(key).lease
            if lease:
                self._leases.detach(lease, key)
            del self._keys[bisect_left(self._keys, key)]
            changes.append(Change(key, None, self._revision))
        return changes

    def _publish(self, changes: list[Change]) -> None:
        under: dict[str, tuple[Change, ...]] = {}  # A process's nodes watch the same few prefixes.
        for watch in self._watches:
            prefix = watch.prefix
            if prefix not in under:
                under[prefix] = tuple([change for change in changes if change.key.startswith(prefix)])
            if under[prefix]:
                watch.offer(ChangeBatch(self._revision, under[prefix]))

    def _end_lease(self, lease: int) -> None:
        keys = self._leases.pop(lease)
        if keys:
            self._revision += 1
            self._publish(self._remove(keys))

    def _set_timer(self) -> None:
        """Set the timer, which all leases share, to the next expiry."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if not len(self._leases):
            return
        delay_s = self._leases.next_expiry - self._clock.monotonic()
        self._timer = asyncio.get_running_loop().call_later(max(delay_s, 0.001), self._on_timer)

    def _on_timer(self) -> None:
        self.refresh()
        self._set_timer()
