"""`LocalReplica`: reads and writes this node's own copies, for its program and for other processes."""

from __future__ import annotations

import asyncio
import heapq
import itertools
from collections.abc import AsyncGenerator, Collection, Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import TypeAlias

from ...errors import CoterieError, Outcome, Overloaded, Unavailable
from ...ports.background import wait_at_most
from ..crdt import Delta, Dot, Entries, VersionVector, unpack
from .log import Mutator, ReplicaLog
from .messenger import Counters
from .roster import Roster, describe_log
from .sync import Synchronizer

__all__ = ["POLL_S", "LocalReplica", "Row", "State", "page_of"]

Row: TypeAlias = tuple[str, Entries]
State: TypeAlias = tuple[Entries, VersionVector]
"""The entries of a key, and the version vector of their log. Copy the vector before you await."""

POLL_S = 5.0
MAX_FEEDS = 10_000
MAX_FEED_KEYS = 10_000
_FEED_S = 30.0
_PAGE_KEYS = 1000
_PAGE_BYTES = 512 * 1024


class _Feed:
    """The keys that have changed since a watcher last asked."""

    def __init__(self, logs: Sequence[ReplicaLog], prefix: str) -> None:
        self.keys: dict[str, ReplicaLog] = {}
        self.changed = asyncio.Event()
        self.expires = 0.0
        self._prefix = prefix
        self._overflown = False
        self._listeners = [(log, log.writer, partial(self._note, log)) for log in logs]
        for log, _, listener in self._listeners:
            log.listeners.append(listener)

    @property
    def complete(self) -> bool:
        return not self._overflown and all(log.writer == epoch for log, epoch, _ in self._listeners)

    def _note(self, log: ReplicaLog, keys: Collection[str]) -> None:
        if len(self.keys) + len(keys) > MAX_FEED_KEYS:
            self._overflown = True
        else:
            self.keys.update((key, log) for key in keys if key.startswith(self._prefix))
        if self.keys or self._overflown:
            self.changed.set()

    def take(self) -> Iterator[Row]:
        for key in list(self.keys):
            yield key, self.keys.pop(key).get(key)
        self.changed.clear()

    def close(self) -> None:
        self._overflown = True
        self.changed.set()
        for log, _, listener in self._listeners:
            log.listeners.remove(listener)


class LocalReplica:
    """With `strict`, an operation is refused unless the copy has caught up: see `Synchronizer.is_current`."""

    def __init__(self, sync: Synchronizer, roster: Roster, counters: Counters) -> None:
        self.name: str = roster.me
        self._sync = sync
        self._roster = roster
        self._counters = counters
        self._feeds: dict[str, _Feed] = {}
        self._time = asyncio.get_running_loop().time

    def log(self, name: str) -> ReplicaLog:
        """Return a log, in whatever state it is."""
        return self._sync.log(name)

    def readable(self, name: str, *, strict: bool) -> ReplicaLog:
        """Return a log that may answer a read. Raises `Unavailable`."""
        if not self._sync.placement.is_complete(name) or (strict and not self._sync.is_current(name)):
            raise Unavailable(
                f"{self.name} has no current copy of {describe_log(name)}", outcome=Outcome.NOT_APPLIED
            )
        return self._sync.log(name)

    async def serving(self, logs: Sequence[str]) -> dict[str, bool]:
        """Return those of `logs` that are readable, each with whether it also is with `strict`."""
        return {name: self._sync.is_current(name) for name in logs if self._sync.placement.is_complete(name)}

    async def read(self, name: str, key: str, *, strict: bool) -> State:
        """Return the state of a key."""
        log = self.readable(name, strict=strict)
        return log.get(key), log.seen.copy()

    async def peek(self, name: str, key: str) -> tuple[State, int]:
        """Return what this node has of a key, even if that is only a hint, and the digest of its roster."""
        log = self.log(name)
        return (log.get(key), log.seen.copy()), self._roster.digest

    async def repair(self, name: str) -> None:
        """Send the other replicas what they lack of a log."""
        self._sync.wake(name)

    async def write(
        self,
        name: str,
        key: str,
        mutate: Mutator,
        *,
        quorum: int,
        wait_s: float,
        strict: bool,
        writer: int = 0,
    ) -> State:
        """Change a key, and wait up to `wait_s` until `quorum` of its owners have the change on disk."""
        log = self.readable(name, strict=strict)
        entries, dot = await log.write(key, mutate, writer)
        self._counters.updates += dot is not None
        if quorum > 1 or ("#" in name and self._roster.replicas(name) == 1):
            await self._replicated(log, dot, quorum, wait_s)
        return entries, log.seen

    async def hint(self, name: str, key: str, mutate: Mutator, refusal: CoterieError) -> State:
        """Keep a change in this node's copy of a partition until the owners have it, or raise `refusal`."""

        def blindly(entries: Entries, dot: Dot) -> tuple[Delta | None, Entries]:
            delta, entries = mutate(entries, dot)
            if delta is None or all(content is None for _, _, content in delta.changes):
                raise refusal  # A removal takes only what it sees, so it would be lost without notice.
            return delta, entries

        if not self._sync.placement.is_known:
            raise refusal
        entries, _ = await self.log(name).write(key, blindly)
        self._counters.updates += 1
        self._counters.hinted_writes += 1
        return entries, self.log(name).seen

    async def _replicated(self, log: ReplicaLog, dot: Dot | None, quorum: int, wait_s: float) -> None:
        # If nothing has changed, the caller still counts on the state that made the change unnecessary.
        needed = log.seen.copy() if dot is None else dict([dot])

        def confirmed() -> int:
            holders, peers = self._roster.holders(log.name), self._sync.peers
            vectors = (peers[name].vector(log.name) for name in holders if name in peers)
            return (self.name in holders) + sum(
                each is not None and each.dominates(needed) for each in vectors
            )

        def moving() -> int:
            """Return how many holders there are beyond `replicas`. Each raises the quorum by one."""
            roster = self._roster
            return max(0, len(roster.holders(log.name)) - roster.replicas(log.name)) if "#" in log.name else 0

        if dot is None or any(peer.failures for peer in self._sync.peers.values()):
            self._sync.wake(log.name)
        with suppress(TimeoutError):
            async with asyncio.timeout(wait_s):
                while confirmed() < quorum + moving():
                    await self._sync.progress.wait()
                return
        self._counters.quorum_failures += 1
        hint = f"it is stored on {self.name} and will spread, so repeat it only if that does no harm"
        if moving():
            hint += ". A former owner still counts: if it is gone for good, run `coterie maps forget`"
        raise Unavailable(
            f"only {confirmed()} of the {quorum + moving()} replicas that write={quorum} needs "
            "confirmed the change",
            hint=hint,
            outcome=Outcome.UNKNOWN,
        )

    def rows(self, logs: Sequence[str], prefix: str, after: str = "") -> Iterator[Row]:
        """Yield the keys of `logs` above `after` that start with `prefix`, in order, from a snapshot."""
        tables = [self._sync.log(name).table.copy().items(prefix, after) for name in logs]
        return ((key, unpack(packed)) for key, packed in heapq.merge(*tables, key=lambda row: row[0]))

    async def scan(self, logs: Sequence[str], prefix: str) -> AsyncGenerator[Row, None]:
        """Yield the same, and let other tasks run in between."""
        for count, row in enumerate(self.rows(logs, prefix), 1):
            yield row
            if count % _PAGE_KEYS == 0:
                await asyncio.sleep(0)

    async def subscribe(self, watcher: str, logs: Sequence[str], prefix: str) -> None:
        """Begin to collect changed keys for `poll`."""
        self.unsubscribe(watcher)
        if len(self._feeds) >= MAX_FEEDS:
            raise Overloaded(f"{self.name} has {MAX_FEEDS:,} watches already", hint="watch wider prefixes")
        self._feeds[watcher] = _Feed([self._sync.log(name) for name in logs], prefix)
        self._feeds[watcher].expires = self._time() + _FEED_S

    async def poll(self, watcher: str) -> list[Row] | None:
        """Wait up to `POLL_S` for changed keys. Return None if some were missed."""
        if (feed := self._feeds.get(watcher)) is None:
            return None
        feed.expires = self._time() + _FEED_S
        await wait_at_most(feed.changed, POLL_S)
        return page_of(feed.take()) if feed.complete else None

    def unsubscribe(self, watcher: str) -> None:
        """Stop collecting for a watcher."""
        if (feed := self._feeds.pop(watcher, None)) is not None:
            feed.close()

    def expire(self) -> None:
        """Unsubscribe the watchers that no longer poll."""
        for watcher in [name for name, feed in self._feeds.items() if feed.expires < self._time()]:
            self.unsubscribe(watcher)


def page_of(rows: Iterator[Row]) -> list[Row]:
    """Return as many of the next rows as fit into one message."""
    page, size = [], 0
    for key, entries in itertools.islice(rows, _PAGE_KEYS):
        page.append((key, entries))
        size += len(key) + sum(len(path) + len(content) + 20 for path, _, _, content in entries)
        if size > _PAGE_BYTES:
            break
    return page
