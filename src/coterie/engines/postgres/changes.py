"""Polls the database for changes, and publishes them to the watches of this process.

Each poll reads the changes that became visible since the snapshot of the last one, by the transaction ids of
the writers. So it misses none, though commits have no common order, and waits for no old transaction. The
server only sends those that concern a watch.

After a crash the server reuses the ids of transactions that left no trace, and an old snapshot would hide new
changes. So each poll reads the epoch, a random id in a table that a crash empties. If it has changed, the
watches begin again.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from itertools import groupby, takewhile
from typing import Any

from ...ports.background import collect
from ...ports.store import Batch, Change
from ..common.feed import Feed
from ..common.prefixes import end_of
from .config import PostgresConfig
from .connection import PostgresConnection
from .store_functions import BEYOND_ALL

__all__ = ["Changes"]

# $1 is the snapshot of the last poll, as text, or NULL. $2 has the prefixes that are watched. With $3, the
# entries from $3 up to $4 are read, too.
# `lost` is whether changes were deleted that the last poll did not see.
_POLL = """
WITH floor AS (SELECT seen FROM @.marks WHERE pruned ORDER BY at DESC LIMIT 1)
SELECT pg_current_snapshot()::text AS now,
  coalesce((SELECT pg_snapshot_xmax(seen) > pg_snapshot_xmax($1::text::pg_snapshot)
    OR EXISTS (SELECT FROM pg_snapshot_xip($1::text::pg_snapshot) x WHERE pg_visible_in_snapshot(x, seen))
    FROM floor), false) AS lost,
  (SELECT concat_ws(' ', pg_postmaster_start_time(), tableoid, id) FROM @.epoch) AS epoch, n.*
FROM (SELECT) one LEFT JOIN LATERAL (
  SELECT false AS entry, version, key, value FROM @.changes
    WHERE xid >= pg_snapshot_xmax($1::text::pg_snapshot) AND {watched}
  UNION ALL SELECT false, version, key, value FROM @.changes
    WHERE xid = ANY (ARRAY(SELECT pg_snapshot_xip($1::text::pg_snapshot))) AND {watched}
  UNION ALL SELECT true, version, key, value FROM @.kv WHERE key >= $3 AND key < coalesce($4, {beyond_all})
) n ON true ORDER BY n.entry, n.version
""".replace(
    "{watched}", "EXISTS (SELECT FROM unnest($2::text[]) AS w (prefix) WHERE starts_with(key, prefix))"
).replace("{beyond_all}", BEYOND_ALL)
_BEGIN_EPOCH = "INSERT INTO @.epoch DEFAULT VALUES ON CONFLICT DO NOTHING"
_MARK = "INSERT INTO @.marks VALUES (clock_timestamp(), pg_current_snapshot()) ON CONFLICT DO NOTHING"
_PRUNE = """
WITH m AS (SELECT * FROM @.marks WHERE at < clock_timestamp() - interval '30 seconds' AND NOT pruned
    ORDER BY at DESC LIMIT 1),
  d AS (DELETE FROM @.changes USING m
    WHERE xid < pg_snapshot_xmax(m.seen) AND pg_visible_in_snapshot(xid, m.seen))
UPDATE @.marks SET pruned = true FROM m WHERE marks.at = m.at
"""
_FORGET_MARKS = """
DELETE FROM @.marks WHERE at < (SELECT max(at) FROM @.marks WHERE pruned)
"""
PRUNE_S = 5.0
"""How often each node deletes the changes that no watch needs any more."""


class Changes:
    """The changes of one engine's database. `feed` has the watches."""

    def __init__(self, connection: PostgresConnection, config: PostgresConfig, feed: Feed) -> None:
        self._connection = connection
        self._config = config
        self._feed = feed
        self._statements = {
            name: text.replace("@", config.schema)
            for name, text in (
                ("poll", _POLL),
                ("epoch", _BEGIN_EPOCH),
                ("mark", _MARK),
                ("prune", _PRUNE),
                ("forget", _FORGET_MARKS),
            )
        }
        self._loop = asyncio.get_running_loop()
        self._polling = asyncio.Lock()
        self._seen: str | None = None
        self._epoch: str | None = None
        self.polls: int = 0
        """How often the database was polled. It orders changes and snapshots for the watches."""

    async def poll(self) -> None:
        """Publish the changes since the last poll."""
        async with self._polling:
            if self._seen is not None:
                await self._poll()

    async def snapshot(self, prefix: str) -> tuple[int, Batch]:
        """Return the number of a poll, and all entries under `prefix` at its moment."""
        async with self._polling:
            # The server takes no NUL, and no key has one: nothing is in that range.
            first, end = ("-", "-") if "\0" in prefix else (prefix, end_of(prefix))
            entries = await self._poll(first, end)
            while entries is None:  # The first poll of an epoch only begins it.
                entries = await self._poll(first, end)
            revision = entries[-1].version if entries else 0
            return self.polls, Batch(revision, tuple(entries), snapshot=True)

    async def _poll(self, first: str | None = None, end: str | None = None) -> Sequence[Change] | None:
        # A watch is among these before it asks for its snapshot, and so misses no later change.
        prefixes = list({watch.prefix for watch in self._feed.watches if "\0" not in watch.prefix})
        rows = await self._fetch("poll", self._seen, prefixes, first, end)
        self.polls += 1
        now, lost, epoch = rows[0]["now"], rows[0]["lost"], rows[0]["epoch"]
        if not epoch:
            await self._fetch("epoch")
            self._begin_again(None, None)
            return None
        if lost or epoch != self._epoch:
            self._begin_again(now, epoch)
        else:
            changes = takewhile(lambda row: row["entry"] is False, rows)  # They come before the entries.
            for version, commit in groupby(changes, key=lambda row: row["version"]):
                self._feed.publish(
                    version, tuple(Change(row["key"], row["value"], version) for row in commit), self.polls
                )
            self._seen = now
        return await collect(Change(row["key"], row["value"], row["version"]) for row in rows if row["entry"])

    def _begin_again(self, now: str | None, epoch: str | None) -> None:
        known, self._seen, self._epoch = self._epoch, now, epoch
        if known is not None:
            self._feed.lose_track()

    async def prune(self) -> None:
        """Delete changes that are so old that each watch has seen them, or begins again."""
        for name in ("mark", "prune", "forget"):
            await self._fetch(name)

    async def _fetch(self, name: str, *values: Any) -> list[Any]:
        deadline = self._loop.time() + self._config.operation_timeout_s
        return await self._connection.fetch(self._statements[name], *values, deadline=deadline)
