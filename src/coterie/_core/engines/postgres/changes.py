"""Polls the database for changes, and publishes them to the watches of this process.

Each poll uses the writers' transaction ids to read the changes that became visible since the previous poll's
snapshot. So it misses no change even though commits have no total order, and it never waits for an old
transaction. The server returns only the changes that match a watch.

A commit logs a change, and sends a hint for it, only if some client has subscribed to the key. A subscription
covers a whole class of keys, such as `shop/map/`. All clients share it, and it lasts as long as any of them
renews it. Each poll reads the subscriptions, and restarts the watches of any subscription that was
interrupted.

After a crash, the server reuses the ids of transactions that left no trace, so an old snapshot would hide new
changes. To detect this, each poll reads the *epoch*: a random id in an unlogged table, which a crash empties.
If the epoch has changed, all watches restart.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from functools import cache
from itertools import groupby, takewhile

import msgspec

from ...concurrency.background import collect
from ...ports.store import Change, ChangeBatch
from ..common.feed import Feed
from ..common.prefixes import prefix_upper_bound
from .database import PostgresDatabase

__all__ = ["BEYOND_ALL", "SUBSCRIPTION_S", "ChangeLog"]

BEYOND_ALL = "repeat(chr(1114111), 1024)"
"""A SQL expression for a string that sorts after every key, used when a range has no upper bound.

With `$1 IS NULL OR key < $1` instead, a cached plan would read to the end of the table.
"""
SUBSCRIPTION_S = 60.0
"""How long a subscription lasts. A client that still needs it renews it in the second half of that time."""

# $1 is the previous poll's snapshot as text, or NULL. $2 holds the watched prefixes. If $3 is not NULL, the
# statement also reads the entries from key $3 up to $4.
# The first row holds the server's state and the value of the extra expression `also`. `lost` says whether
# changes were pruned that the previous poll had not seen.
_POLL = """
WITH floor AS (SELECT seen FROM coterie.marks WHERE pruned ORDER BY at DESC LIMIT 1)
SELECT NULL::boolean AS entry, 0::bigint AS version, json_build_object(
    'now', pg_current_snapshot()::text,
    'lost', coalesce((SELECT pg_snapshot_xmax(seen) > pg_snapshot_xmax($1::text::pg_snapshot)
      OR EXISTS (SELECT FROM pg_snapshot_xip($1::text::pg_snapshot) x WHERE pg_visible_in_snapshot(x, seen))
      FROM floor), false),
    'epoch', (SELECT concat_ws(' ', pg_postmaster_start_time(), tableoid, id) FROM coterie.epoch),
    'prunable', {prunable},
    'subscriptions', (SELECT
      coalesce(json_object_agg(prefix, ARRAY[id, date_part('epoch', ends - now())::int]), '{{}}')
      FROM coterie.subscriptions)
  )::text AS key, convert_to(({also})::text, 'UTF8') AS value
UNION ALL SELECT false, version, key, value FROM coterie.changes
  WHERE xid >= pg_snapshot_xmax($1::text::pg_snapshot) AND {watched}
UNION ALL SELECT false, version, key, value FROM coterie.changes
  WHERE xid = ANY (ARRAY(SELECT pg_snapshot_xip($1::text::pg_snapshot))) AND {watched}
UNION ALL SELECT true, version, key, value FROM coterie.entries
  WHERE key >= $3 AND key < coalesce($4, {beyond_all})
ORDER BY entry NULLS FIRST, version
"""
_WATCHED = """cardinality($2::text[]) > 0
  AND EXISTS (SELECT FROM unnest($2::text[]) AS w (prefix) WHERE starts_with(key, prefix))"""
# A mark records a snapshot and its time. The first node to see that the latest mark is old adds a new one and
# prunes the change log for all nodes. A mark in the future was made before the server's clock was set back.
_PRUNABLE = """NOT EXISTS (SELECT FROM coterie.marks
  WHERE at BETWEEN now() - interval '10 seconds' AND now() + interval '10 seconds')"""
_BEGIN_EPOCH = "INSERT INTO coterie.epoch DEFAULT VALUES ON CONFLICT DO NOTHING"
_PRUNE = f"""
WITH mark AS (INSERT INTO coterie.marks SELECT clock_timestamp(), pg_current_snapshot()
    WHERE {_PRUNABLE} AND pg_try_advisory_xact_lock(coterie.lock_id('prune', ''))
    ON CONFLICT DO NOTHING RETURNING at),
  m AS (SELECT * FROM coterie.marks WHERE at < (SELECT at FROM mark) - interval '30 seconds' AND NOT pruned
    ORDER BY at DESC LIMIT 1),
  d AS (DELETE FROM coterie.changes USING m
    WHERE xid < pg_snapshot_xmax(m.seen) AND pg_visible_in_snapshot(xid, m.seen)),
  expired AS (DELETE FROM coterie.subscriptions WHERE ends < now()),
  forgotten AS (DELETE FROM coterie.marks WHERE at < (SELECT at FROM m))
UPDATE coterie.marks SET pruned = true FROM m WHERE marks.at = m.at
"""  # noqa: S608 - constants


class _State(msgspec.Struct):
    """The first row of a poll."""

    now: str
    lost: bool
    epoch: str | None
    prunable: bool
    subscriptions: dict[str, tuple[int, int]]
    """The id and the remaining seconds of each subscription, by prefix."""


_decode = msgspec.json.Decoder(_State).decode


class ChangeLog:
    """Reads the database's change log and publishes the changes to the watches in `feed`."""

    def __init__(self, database: PostgresDatabase, feed: Feed) -> None:
        self._database = database
        self.feed: Feed = feed
        self._polling = asyncio.Lock()
        self._seen: str | None = None
        self._prunable = False
        self._subscriptions: dict[str, tuple[int, int]] = {}
        self.epoch: str | None = None
        """The epoch that the last poll saw. Transaction ids from different epochs cannot be compared."""
        self.polls: int = 0
        """The number of polls so far. Watches use it to order changes relative to snapshots."""
        self.published: int = 0
        """How many commits were published."""

    async def poll(self, also: str, *values: object) -> bytes:
        """Publish the changes since the last poll, and return the SQL expression `also` as text.

        `values` are the expression's parameters, numbered from $5.
        """
        async with self._polling:
            response, _ = await self._poll(also, None, None, *values)
            return response

    async def snapshot(self, prefix: str) -> tuple[int, ChangeBatch]:
        """Poll, and return the poll's number and all entries under `prefix` as of that poll."""
        async with self._polling:
            # PostgreSQL rejects NUL in text. No key contains one, so read an empty range.
            first, end = ("-", "-") if "\0" in prefix else (prefix, prefix_upper_bound(prefix))
            _, entries = await self._poll("''", first, end)
            while (scope := _scope_of(prefix)) not in self._subscriptions:
                await self._subscribe(scope)
                _, entries = await self._poll("''", first, end)
            revision = entries[-1].version if entries else 0
            return self.polls, ChangeBatch(revision, tuple(entries), snapshot=True)

    async def _poll(self, also: str, *values: object) -> tuple[bytes, Sequence[Change]]:
        while True:
            # A watch registers before it requests its snapshot, so it misses no later change.
            prefixes = list({watch.prefix for watch in self.feed.watches if "\0" not in watch.prefix})
            rows = await self._database.query(_statement(also), self._seen, prefixes, *values, listener=True)
            self.polls += 1
            head = rows.pop(0)
            state = _decode(head["key"])
            if state.epoch:
                break
            # There is no epoch yet. Create one, and poll again.
            await self._database.query(_BEGIN_EPOCH, listener=True)
            self._reset_position(None, None)
        self._prunable = state.prunable
        self._update_subscriptions(state.subscriptions)
        if state.lost or state.epoch != self.epoch:
            self._reset_position(state.now, state.epoch)
        else:
            changes = takewhile(lambda row: not row["entry"], rows)  # Changes sort before the entries.
            for version, commit in groupby(changes, key=lambda row: row["version"]):
                self.feed.publish(
                    version, tuple(Change(row["key"], row["value"], version) for row in commit), self.polls
                )
                self.published += 1
            self._seen = state.now
        entries = (Change(row["key"], row["value"], row["version"]) for row in rows if row["entry"])
        return head["value"], await collect(entries)

    def _update_subscriptions(self, now: dict[str, tuple[int, int]]) -> None:
        before, self._subscriptions = self._subscriptions, now
        ended = {scope for scope, (id_, _) in before.items() if scope not in now or now[scope][0] != id_}
        if ended:
            for watch in self.feed.watches:
                if _scope_of(watch.prefix) in ended:
                    watch.reset_watch()

    async def _subscribe(self, scope: str) -> None:
        await self._database.query("CALL coterie.subscribe($1, $2)", scope, SUBSCRIPTION_S)

    def _reset_position(self, now: str | None, epoch: str | None) -> None:
        known = self.epoch
        self._seen = now
        self.epoch = epoch
        if known is not None:
            self.feed.reset_watch()

    async def maintain(self) -> None:
        """Renew the watches' subscriptions and prune expired rows, if either is due."""
        for scope, (_, left_s) in self._subscriptions.items():
            if left_s < SUBSCRIPTION_S / 2 and any(_scope_of(w.prefix) == scope for w in self.feed.watches):
                await self._subscribe(scope)
        if self._prunable:
            await self._database.query(_PRUNE, listener=True)


def _scope_of(prefix: str) -> str:
    """Return the subscription prefix for a watch on `prefix`: at most its first two path segments."""
    return "".join(f"{folder}/" for folder in prefix.partition("\0")[0].split("/", 2)[:-1])


@cache
def _statement(also: str) -> str:
    return _POLL.format(also=also, watched=_WATCHED, prunable=_PRUNABLE, beyond_all=BEYOND_ALL)
