"""The `Store` port on SQLite."""

import asyncio
import sqlite3
from collections.abc import Callable
from contextlib import closing

from ...ports.store import Change, ChangeBatch, Commit, Entry, Page, StoreGuarantees
from ..common.feed import Feed, FeedWatch
from ..common.prefixes import prefix_upper_bound
from ..common.store import BaseStore
from .member import WriterCandidate
from .operations import DoCommit, GrantLease, Renew, Revoke
from .schema import OpenFile, connect, translate_error

Execute = Callable[..., sqlite3.Cursor]

_GET = "SELECT value, version, lease FROM kv WHERE key = ?"
_SCAN = "SELECT key, value, version, lease FROM kv WHERE key {} ? {}ORDER BY key LIMIT ?"
_SNAPSHOT_PAGE = 1000
"""The number of entries that a snapshot reads before it lets other tasks run."""


class SqliteStore(BaseStore):
    """A `Store` on a SQLite file.

    It is linearizable because a commit is acknowledged only once it is in the database, where every later
    read sees it.
    """

    def __init__(
        self, member: WriterCandidate, reader: sqlite3.Connection, file: OpenFile, guarantees: StoreGuarantees
    ) -> None:
        super().__init__(guarantees)
        self._member = member
        self._path = member.config.path
        self._execute = reader.execute
        self._file = file
        self.feed: Feed = Feed(self, member.subscribe)
        member.notifier.feed = self.feed

    async def _get(self, key: str) -> Entry | None:
        try:
            row = self._execute(_GET, (key,)).fetchone()
        except sqlite3.Error as error:
            raise translate_error(error, self._path) from error
        return None if row is None else Entry(key, row[0], row[1], row[2])

    async def _scan(self, prefix: str, after: str, limit: int) -> Page:
        try:
            revision = _revision(self._execute)
            rows = _rows(self._execute, prefix, after, limit + 1)
        except sqlite3.Error as error:
            raise translate_error(error, self._path) from error
        page = Page(tuple(Entry(*row) for row in rows[:limit]), revision, len(rows) > limit)
        if page.more:
            await asyncio.sleep(0)  # Let other tasks run before the next page.
        return page

    async def _commit(self, commit: Commit) -> int:
        return await self._member.submit(DoCommit(commit))

    async def _grant(self, ttl_s: float) -> int:
        return await self._member.submit(GrantLease(ttl_s))

    async def _renew(self, lease: int) -> None:
        await self._member.submit(Renew(lease))

    async def _revoke(self, lease: int) -> None:
        await self._member.submit(Revoke(lease))

    def _watch(self, prefix: str) -> FeedWatch:
        return FeedWatch(self.feed, prefix)

    async def close(self) -> None:
        self._closed = True
        self.feed.reset_watch()

    # Methods for `Feed`

    async def snapshot(self, prefix: str) -> tuple[int, ChangeBatch]:
        """Return the current revision and a snapshot of all entries under `prefix` at that revision."""
        self.check()
        try:
            # Use a separate connection, because other reads must see new commits while this transaction is
            # open.
            with closing(connect(self._member.config, writer=False)) as connection:
                execute = connection.execute
                execute("BEGIN")
                revision = _revision(execute)
                changes: list[Change] = []
                rows = _rows(execute, prefix, "", _SNAPSHOT_PAGE)
                while rows:
                    changes += [Change(key, value, version) for key, value, version, _ in rows]
                    if len(rows) < _SNAPSHOT_PAGE:
                        break
                    await asyncio.sleep(0)
                    rows = _rows(execute, prefix, rows[-1][0], _SNAPSHOT_PAGE)
        except sqlite3.Error as error:
            raise translate_error(error, self._path) from error
        return revision, ChangeBatch(revision, tuple(changes), snapshot=True)

    def check(self) -> None:
        """Raise `Unavailable` if the store is closed, or its file was removed or replaced."""
        super().check()
        self._file.check_for_read()


def _revision(execute: Execute) -> int:
    revision: int = execute("SELECT value FROM meta WHERE name = 'revision'").fetchone()[0]
    return revision


def _rows(execute: Execute, prefix: str, after: str, limit: int) -> list[tuple[str, bytes, int, int]]:
    # Pass a single lower bound. Given two, SQLite would seek to one and scan all entries up to the other.
    operator, first = (">", after) if after >= prefix and after else (">=", prefix)
    end = prefix_upper_bound(prefix)
    if end is None:
        return execute(_SCAN.format(operator, ""), (first, limit)).fetchall()
    return execute(_SCAN.format(operator, "AND key < ? "), (first, end, limit)).fetchall()
