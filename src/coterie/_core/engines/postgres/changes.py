"""Polls the database for changes, and publishes them to the watches of this process.

Each poll reads the changes that became visible since the snapshot of the last one, by the transaction ids of
the writers. So it misses none, though commits have no common order, and waits for no old transaction. The
server only sends those that concern a watch.

Commits log only the changes that somebody has subscribed to, and send hints only for those. A subscription
covers a kind of key, such as `shop/map/`, and is shared by all clients. It lasts for as long as any of them
renews it. Each poll reads the subscriptions: if one was interrupted, its watches begin again.

After a crash the server reuses the ids of transactions that left no trace, and an old snapshot would hide new
changes. So each poll reads the epoch, a random id in a table that a crash empties. If it has changed, the
watches begin again.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from functools import cache
from itertools import groupby, takewhile

import msgspec

from ...ports.background import collect
from ...ports.store import Change, ChangeBatch
from ..common.feed import Feed
from ..common.prefixes import end_of
from .database import PostgresDatabase
from .store_functions import BEYOND_ALL

__all__ = ["SUBSCRIPTION_S", "ChangeLog"]

SUBSCRIPTION_S = 60.0
"""How long a subscription lasts. A client that needs it renews it in the second half of that time."""

# $1 is the snapshot of the last poll, as text, or NULL. $2 has the prefixes that are watched. With $3, the
# entries from $3 up to $4 are read, too.
# The first row has the state of the server, and the answer to whatever else is asked. `lost` is whether
# changes were deleted that the last poll did not see.
_POLL = """
WITH floor AS (SELECT seen FROM @.marks WHERE pruned ORDER BY at DESC LIMIT 1)
SELECT NULL::boolean AS entry, 0::bigint AS version, json_build_object(
    'now', pg_current_snapshot()::text,
    'lost', coalesce((SELECT pg_snapshot_xmax(seen) > pg_snapshot_xmax($1::text::pg_snapshot)
      OR EXISTS (SELECT FROM pg_snapshot_xip($1::text::pg_snapshot) x WHERE pg_visible_in_snapshot(x, seen))
      FROM floor), false),
    'epoch', (SELECT concat_ws(' ', pg_postmaster_start_time(), tableoid, id) FROM @.epoch),
    'prunable', {prunable},
    'subscriptions', (SELECT
      coalesce(json_object_agg(prefix, ARRAY[id, date_part('epoch', ends - now())::int]), '{{}}')
      FROM @.subscriptions)
  )::text AS key, convert_to(({also})::text, 'UTF8') AS value
UNION ALL SELECT false, version, key, value FROM @.changes
  WHERE xid >= pg_snapshot_xmax($1::text::pg_snapshot) AND {watched}
UNION ALL SELECT false, version, key, value FROM @.changes
  WHERE xid = ANY (ARRAY(SELECT pg_snapshot_xip($1::text::pg_snapshot))) AND {watched}
UNION ALL SELECT true, version, key, value FROM @.kv WHERE key >= $3 AND key < coalesce($4, {beyond_all})
ORDER BY entry NULLS FIRST, version
"""
_WATCHED = """cardinality($2::text[]) > 0
  AND EXISTS (SELECT FROM unnest($2::text[]) AS w (prefix) WHERE starts_with(key, prefix))"""
# Whoever sees first that the last mark is old makes a new one, and prunes: one node for all. A mark from the
# future was made before the server's clock was set back.
_PRUNABLE = """NOT EXISTS (SELECT FROM @.marks
  WHERE at BETWEEN now() - interval '10 seconds' AND now() + interval '10 seconds')"""
_BEGIN_EPOCH = "INSERT INTO @.epoch DEFAULT VALUES ON CONFLICT DO NOTHING"
_PRUNE = f"""
WITH mark AS (INSERT INTO @.marks SELECT clock_timestamp(), pg_current_snapshot()
    WHERE {_PRUNABLE} AND pg_try_advisory_xact_lock(@.lock_id('prune', ''))
    ON CONFLICT DO NOTHING RETURNING at),
  m AS (SELECT * FROM @.marks WHERE at < (SELECT at FROM mark) - interval '30 seconds' AND NOT pruned
    ORDER BY at DESC LIMIT 1),
  d AS (DELETE FROM @.changes USING m
    WHERE xid < pg_snapshot_xmax(m.seen) AND pg_visible_in_snapshot(xid, m.seen)),
  expired AS (DELETE FROM @.subscriptions WHERE ends < now()),
  forgotten AS (DELETE FROM @.marks WHERE at < (SELECT at FROM m))
UPDATE @.marks SET pruned = true FROM m WHERE marks.at = m.at
"""  # noqa: S608 - constants


class _State(msgspec.Struct):
    """The first row of a poll."""

    now: str
    lost: bool
    epoch: str | None
    prunable: bool
    subscriptions: dict[str, tuple[int, int]]
    """By prefix: its id, and how many seconds it has left."""


_decode = msgspec.json.Decoder(_State).decode


class ChangeLog:
    """The changes of one engine's database. `feed` has the watches."""

    def __init__(self, database: PostgresDatabase, feed: Feed) -> None:
        self._database = database
        self.feed: Feed = feed
        self._polling = asyncio.Lock()
        self._seen: str | None = None
        self._prunable = False
        self._subscriptions: dict[str, tuple[int, int]] = {}
        self.epoch: str | None = None
        """Transaction ids of different epochs cannot be compared."""
        self.polls: int = 0
        """How often the database was polled. It orders changes and snapshots for the watches."""
        self.published: int = 0
        """How many commits were published."""

    async def poll(self, also: str, *values: object) -> bytes:
        """Publish the changes since the last poll, and return the value of the expression `also` as text.

        Its parameters, from $5 on, are `values`.
        """
        async with self._polling:
            answer, _ = await self._poll(also, None, None, *values)
            return answer

    async def snapshot(self, prefix: str) -> tuple[int, ChangeBatch]:
        """Return the number of a poll, and all entries under `prefix` at its moment."""
        async with self._polling:
            # The server takes no NUL, and no key has one: nothing is in that range.
            first, end = ("-", "-") if "\0" in prefix else (prefix, end_of(prefix))
            _, entries = await self._poll("''", first, end)
            while (scope := _scope_of(prefix)) not in self._subscriptions:
                await self._subscribe(scope)
                _, entries = await self._poll("''", first, end)
            revision = entries[-1].version if entries else 0
            return self.polls, ChangeBatch(revision, tuple(entries), snapshot=True)

    async def _poll(self, also: str, *values: object) -> tuple[bytes, Sequence[Change]]:
        while True:
            # A watch is among these before it asks for its snapshot, and so misses no later change.
            prefixes = list({watch.prefix for watch in self.feed.watches if "\0" not in watch.prefix})
            rows = await self._database.query(_statement(also), self._seen, prefixes, *values, listener=True)
            self.polls += 1
            head = rows.pop(0)
            state = _decode(head["key"])
            if state.epoch:
                break
            # The first poll of an epoch only begins it.
            await self._database.query(_BEGIN_EPOCH, listener=True)
            self._begin_again(None, None)
        self._prunable = state.prunable
        self._note_subscriptions(state.subscriptions)
        if state.lost or state.epoch != self.epoch:
            self._begin_again(state.now, state.epoch)
        else:
            changes = takewhile(lambda row: not row["entry"], rows)  # They come before the entries.
            for version, commit in groupby(changes, key=lambda row: row["version"]):
                self.feed.publish(
                    version, tuple(Change(row["key"], row["value"], version) for row in commit), self.polls
                )
                self.published += 1
            self._seen = state.now
        entries = (Change(row["key"], row["value"], row["version"]) for row in rows if row["entry"])
        return head["value"], await collect(entries)

    def _note_subscriptions(self, now: dict[str, tuple[int, int]]) -> None:
        before, self._subscriptions = self._subscriptions, now
        if ended := {scope for scope, (id_, _) in before.items() if scope not in now or now[scope][0] != id_}:
            for watch in self.feed.watches:
                if _scope_of(watch.prefix) in ended:
                    watch.lose_track()

    async def _subscribe(self, scope: str) -> None:
        await self._database.query("CALL @.subscribe($1, $2)", scope, SUBSCRIPTION_S)

    def _begin_again(self, now: str | None, epoch: str | None) -> None:
        known, self._seen, self.epoch = self.epoch, now, epoch
        if known is not None:
            self.feed.lose_track()

    async def maintain(self) -> None:
        """If it is time, renew the subscriptions of the watches, and delete what has expired."""
        for scope, (_, left_s) in self._subscriptions.items():
            if left_s < SUBSCRIPTION_S / 2 and any(_scope_of(w.prefix) == scope for w in self.feed.watches):
                await self._subscribe(scope)
        if self._prunable:
            await self._database.query(_PRUNE, listener=True)


def _scope_of(prefix: str) -> str:
    """Return the prefix of the subscription for a watch: its first two folders, as far as it has them."""
    return "".join(f"{folder}/" for folder in prefix.partition("\0")[0].split("/", 2)[:-1])


@cache
def _statement(also: str) -> str:
    return _POLL.format(also=also, watched=_WATCHED, prunable=_PRUNABLE, beyond_all=BEYOND_ALL)
