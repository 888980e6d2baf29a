"""`Store` on PostgreSQL."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from typing import TYPE_CHECKING, Any

from ...errors import Conflict, Outcome, Unavailable
from ...ports.store import (
    Batch,
    Check,
    Commit,
    Entry,
    Page,
    StoreGuarantees,
    validate_commit,
    validate_key,
    validate_prefix,
    validate_scan,
    validate_ttl,
)
from ...ports.usage import Usage
from ..common.batching import Batcher
from ..common.commits import is_lease, lease_lost, validate_numbers
from ..common.feed import Feed, FeedWatch
from ..common.prefixes import end_of
from .changes import Changes
from .operations import Busy, Operation, commit_operation, grant, renew

if TYPE_CHECKING:
    from .engine import PostgresEngine

__all__ = ["PostgresStore"]

_GET = "SELECT value, version, lease FROM @.kv WHERE key = $1"
_GET_MANY = "SELECT key, value, version, lease FROM @.kv WHERE key = ANY($1::text[])"
_SCAN = """
SELECT key, value, version, lease FROM @.kv
WHERE key >= $1 AND key > $3 AND ($2::text IS NULL OR key < $2) ORDER BY key LIMIT $4
"""
# What is visible at one moment was true at that moment, so a commit that only checks needs no locks.
_CHECK = """
SELECT c.key, coalesce(k.version, 0) AS found, c.version, (SELECT last_value FROM @.version) AS last
FROM unnest($1::text[], $2::bigint[]) AS c (key, version) LEFT JOIN @.kv k ON k.key = c.key
ORDER BY coalesce(k.version, 0) = c.version LIMIT 1
"""


class PostgresStore:
    """Linearizable: every read is of the primary, and sees what was committed before it was sent."""

    db_system: str = "postgresql"
    """OpenTelemetry's name for it."""

    def __init__(self, engine: PostgresEngine, guarantees: StoreGuarantees) -> None:
        self._engine = engine
        self._guarantees = guarantees
        config = engine.config
        self._get, self._get_many = (text.replace("@", config.schema) for text in (_GET, _GET_MANY))
        self._gets: Batcher[str, Entry | None] = Batcher(
            self._get_all, config, max_batch=config.max_batch, merge_equal=True
        )
        self._closed = False
        self.loop: asyncio.AbstractEventLoop = asyncio.get_running_loop()
        self.feed: Feed = Feed(self, _nothing)
        self.changes: Changes = Changes(engine.polls, config, self.feed)

    def queues(self) -> Iterable[Usage]:
        """Return how full its queues and pools are."""
        yield self._gets.usage("postgres reads")

    @property
    def guarantees(self) -> StoreGuarantees:
        return self._guarantees

    async def get(self, key: str) -> Entry | None:
        validate_key(key, self._guarantees.max_key_bytes)
        self.check()
        return await self._gets.ask(key)

    async def _get_all(self, keys: list[str], deadline: float) -> list[Entry | None]:
        """Read several keys by one query, on a connection that serves nothing else."""
        connection = self._engine.gets
        if len(keys) == 1:
            rows = await connection.fetch_now(self._get, (keys[0],), deadline)
            return [Entry(keys[0], *rows[0]) if rows else None]
        rows = await connection.fetch_now(self._get_many, (keys,), deadline)
        found = {row[0]: Entry(*row) for row in rows}
        return [found.get(key) for key in keys]

    async def scan(self, prefix: str, *, after: str = "", limit: int = 1000) -> Page:
        validate_scan(prefix, after, limit)
        self.check()
        if "\0" in prefix:
            return Page((), 0, more=False)  # The server takes no NUL, and no key has one.
        # The keys beyond "a\0b" are those beyond "a".
        after = after.partition("\0")[0]
        rows = await self._engine.query(_SCAN, prefix, end_of(prefix), after, limit + 1)
        entries = tuple(Entry(*row) for row in rows[:limit])
        return Page(entries, max((entry.version for entry in entries), default=0), more=len(rows) > limit)

    async def commit(self, commit: Commit) -> int:
        validate_commit(commit, self._guarantees)
        validate_numbers(commit)
        self.check()
        if not (commit.puts or commit.deletes or commit.fences or commit.ranges):
            return await self._check_versions(commit.checks)
        size = sum(len(put.value) for put in commit.puts)
        revision = await self._apply(commit_operation(commit), size)
        if self.feed.concerns([*(put.key for put in commit.puts), *commit.deletes]):
            self._engine.poller.wake()
        return revision

    async def _apply(self, operation: Operation, size: int = 0) -> int:
        try:
            return await self._engine.commits.ask(operation, size)
        except Busy:
            return await self._engine.contended.ask(operation, size)

    async def _check_versions(self, checks: tuple[Check, ...]) -> int:
        # A check that always holds brings the last version where there are none.
        keys = [check.key for check in checks] or [""]
        versions = [check.version for check in checks] or [0]
        [row] = await self._engine.query(_CHECK, keys, versions)
        if row["found"] != row["version"]:
            raise Conflict(f"{row['key']!r} is at version {row['found']}, not {row['version']}")
        last: int = row["last"]
        return last

    async def grant(self, ttl_s: float) -> int:
        validate_ttl(ttl_s, self._guarantees)
        self.check()
        lease = await self._apply(grant(ttl_s))
        self._engine.poller.wake()  # It may be the next lease to end.
        return lease

    async def renew(self, lease: int) -> None:
        self.check()
        if not is_lease(lease):
            raise lease_lost(lease)
        await self._apply(renew(lease))

    async def revoke(self, lease: int) -> None:
        self.check()
        if is_lease(lease):
            await self._engine.end_lease(lease, due=False)

    def watch(self, prefix: str) -> FeedWatch:
        validate_prefix(prefix)
        return FeedWatch(self.feed, prefix)

    async def close(self) -> None:
        self._closed = True
        self.feed.lose_track()

    # For the watches.

    def check(self) -> None:
        """Raise `Unavailable` if the store is closed."""
        if self._closed:
            raise Unavailable("the store is closed", outcome=Outcome.NOT_APPLIED)

    async def snapshot(self, prefix: str) -> tuple[int, Batch]:
        """Return all entries under `prefix`, and their place among the polls."""
        self.check()
        return await self.changes.snapshot(prefix)


async def _nothing(*_: Any) -> None:
    """A snapshot is itself a poll, after which every commit is published."""
