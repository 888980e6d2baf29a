"""The `RunTable` port on PostgreSQL. The claims are in `sql/routines/runs.sql`."""

import asyncio
import math
from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager
from functools import partial
from typing import Any

import msgspec

from ...concurrency.background import ignore_error
from ...errors import CoterieError, Outcome
from ...ports.run_table import (
    BlockingSession,
    Claim,
    ClaimResult,
    ConnectionLimit,
    ErrorGroup,
    GroupFront,
    KeyBacklog,
    OldReplica,
    OldTransaction,
    OwnedRow,
    QueuedRow,
    RowFilter,
    RunColumns,
    RunListener,
    RunRow,
    SlotRow,
    Tally,
    TimedKey,
)
from ...ports.store import Entry
from ...system.sql_locks import BLOCKING_SESSIONS
from ..common.prefixes import prefix_upper_bound
from .database import AdHocQuery, PostgresDatabase
from .indexes import VALID_INDEXES, missing_indexes
from .operations import ClaimOperation
from .poller import Poller
from .run_search import COUNT_UP_TO, LATEST, SAMPLE, Search
from .scripts import KEY_LIMITS_REVISION, ROUTINES_REVISION, in_schema
from .store import PostgresStore

_CLAIMED = """
SELECT key, record, version, lease FROM coterie.run_rows WHERE app = $1 AND owner = $2 AND note = $3
ORDER BY rank, sort_at
"""
# This counts in the index, and reads only one row of each group from the table.
_FRONTS = """
SELECT g, runs, key, since FROM unnest(coterie.run_groups($1)) g,
  LATERAL (SELECT count(*) AS runs, min(sort_at) AS since FROM (SELECT sort_at FROM coterie.run_rows
    WHERE app = $1 AND ready = g ORDER BY rank, queue_key, sort_at LIMIT $2) AS first) AS front,
  LATERAL (SELECT key FROM coterie.run_rows
    WHERE app = $1 AND ready = g AND sort_at = since ORDER BY rank, queue_key LIMIT 1) AS oldest
"""
_COUNT_QUEUED = """
SELECT count(*) FROM (SELECT FROM coterie.run_rows
  WHERE app = $1 AND ready >= $2 AND ready < $3 AND sort_at > $4 LIMIT $5) AS recent
"""
_IN_GROUP = """
SELECT rank, queue_key, sort_at, key FROM coterie.run_rows
WHERE app = $1 AND ready = $2 AND (rank, queue_key, sort_at, key) > ($3, $4, $5, $6)
ORDER BY rank, queue_key, sort_at, key LIMIT $7
"""
_TIMERS = """
SELECT key, due_at FROM coterie.run_rows WHERE app = $1 AND due_at IS NOT NULL AND (due_at, key) > ($2, $3)
ORDER BY due_at, key LIMIT $4
"""
_OWNERS = "SELECT DISTINCT owner FROM coterie.run_rows WHERE app = $1 AND owner IS NOT NULL"
_OWNED = """
SELECT key, note, error_type IS NOT NULL FROM coterie.run_rows WHERE app = $1 AND owner = $2 ORDER BY key
"""
_SLOTS = """
SELECT key, queue_key, lender FROM coterie.run_rows
WHERE app = $1 AND queue = $2 AND has_slot AND status <> 'retrying' LIMIT $3
"""
# These three count as the claims in runs.sql do.
_COUNT_SHARES = """
SELECT count(*) FROM coterie.run_rows s
WHERE app = $1 AND queue = $2 AND has_slot AND (status <> 'retrying' OR lender IS NOT NULL)
  AND (SELECT has_slot FROM coterie.run_rows WHERE key = s.lender) IS NOT true
"""
_COUNT_RUNNING = """
SELECT count(*) FROM coterie.run_rows s
WHERE status = 'running' AND app = $1 AND created IS NOT NULL AND queue = $2 AND coalesce(has_slot, false)
  AND (SELECT true FROM coterie.run_rows WHERE lender = s.key LIMIT 1) IS NULL
"""
_COUNT_OF_KEY = """
SELECT count(*) FROM coterie.run_rows s WHERE app = $1 AND queue = $2 AND queue_key = $3 AND has_slot
  AND (SELECT has_slot AND queue_key = $3 FROM coterie.run_rows WHERE key = s.lender) IS NOT true
"""
_KEY_TO_LEND = """
SELECT queue_key FROM coterie.run_rows WHERE key = $3 AND queue = $2 AND coalesce(has_slot, false)
  AND NOT EXISTS (SELECT FROM coterie.run_rows WHERE app = $1 AND queue = $2 AND has_slot AND lender = $3)
"""
_KEY_BACKLOGS = """
SELECT queue_key, count(*), min(sort_at) FROM coterie.run_rows
WHERE app = $1 AND ready >= $2 AND ready < $3 AND queue_key <> ''
GROUP BY queue_key ORDER BY count(*) DESC, queue_key LIMIT $4
"""
_TALLY = """
SELECT coalesce(sum(inputs), 0), coalesce(sum(failed_inputs), 0) FROM coterie.run_rows
WHERE app = $1 AND batch = $2
"""
_PERIODS_S = (5, 60, 900, 4 * 3600, 2 * 86400, math.inf)
_OPEN_TRANSACTIONS = """
SELECT virtualxid FROM pg_locks JOIN pg_stat_activity USING (pid)
WHERE locktype = 'virtualxid' AND datname = current_database() AND usename IS NOT NULL
  AND pid <> pg_backend_pid()
"""
ALLOWED_CONNECTIONS = """
SELECT current_setting('max_connections')::int - current_setting('superuser_reserved_connections')::int
  - coalesce(current_setting('reserved_connections', true)::int, 0)
"""
_CLOSEST_CONNECTION_LIMIT = f"""
WITH sessions AS (SELECT datid, usesysid FROM pg_stat_activity WHERE datid > 0 AND usesysid > 0)
SELECT * FROM (
  SELECT (SELECT count(*) FROM sessions) AS used, ({ALLOWED_CONNECTIONS}) AS allowed, 'the server'
  UNION ALL
  SELECT (SELECT count(*) FROM sessions WHERE datid = oid), datconnlimit, 'the database ' || datname
  FROM pg_database WHERE datname = current_database()
  UNION ALL
  SELECT (SELECT count(*) FROM sessions WHERE usesysid = oid), rolconnlimit, 'the role ' || rolname
  FROM pg_roles WHERE rolname = session_user
) AS limits WHERE allowed > 0 ORDER BY used::float8 / allowed DESC LIMIT 1
"""  # noqa: S608 - constants
_OLDEST_TRANSACTION = """
SELECT description, date_part('epoch', now() - began) FROM (
  SELECT format('process %s of the user %s (%s)', pid, usename,
      concat_ws(', ', nullif(application_name, ''), state)) AS description, xact_start AS began
    FROM pg_stat_activity WHERE datname = current_database() AND backend_type = 'client backend'
      AND (backend_xid IS NOT NULL OR backend_xmin IS NOT NULL) AND pid <> pg_backend_pid()
  UNION ALL SELECT format('the prepared transaction %L', gid), prepared
    FROM pg_prepared_xacts WHERE database = current_database()
) AS open WHERE began IS NOT NULL ORDER BY began LIMIT 1
"""
# A replica cannot get past an open transaction of the primary, so only the distance to that is its fault.
_OLDEST_REPLICA = """
SELECT description, age(horizon) - age(pg_snapshot_xmin(pg_current_snapshot())::xid) FROM (
  SELECT format('the standby %L (process %s)', application_name, pid) AS description, backend_xmin AS horizon
    FROM pg_stat_replication
  UNION ALL SELECT format('the replication slot %L (%s)', slot_name,
      CASE WHEN active THEN 'active' ELSE 'inactive' END), xmin
    FROM pg_replication_slots
) AS replicas WHERE horizon IS NOT NULL ORDER BY age(horizon) DESC LIMIT 1
"""


class _Response(msgspec.Struct):
    """The result of `claim_runs`. Each run has a key, a value in hexadecimal, and a version."""

    runs: list[tuple[str, str, int]]
    waiting: list[str]
    retry_s: float | None
    next_due_at: float | None = None


_decode = msgspec.json.Decoder(_Response).decode


class PostgresRunTable:
    """A `RunTable`, which documents the methods."""

    def __init__(self, database: PostgresDatabase, store: PostgresStore, poller: Poller) -> None:
        self._database = database
        self._store = store
        self._poller = poller
        self._searching = asyncio.Semaphore(2)

    def describe_with(self, describe: Callable[[str, bytes], RunColumns]) -> None:
        self._store.describe_run = describe

    def claim(self, claim: Claim) -> Callable[[], Awaitable[ClaimResult]]:
        operation = ClaimOperation(msgspec.json.encode(claim).decode())
        sent = self._store.commits.ask(operation)
        sent.add_done_callback(ignore_error)  # The node may stop before it asks for the result.
        return partial(self._result_of, claim, operation, sent)

    async def _result_of(self, claim: Claim, operation: ClaimOperation, sent: Awaitable[int]) -> ClaimResult:
        await sent
        if operation.response is not None:
            response = _decode(operation.response)
            entries = [Entry(key, bytes.fromhex(value), version, 0) for key, value, version in response.runs]
            return ClaimResult(entries, response.waiting, response.retry_s, response.next_due_at)
        # The batch was applied, but its response was lost.
        try:
            rows = await self._database.query(_CLAIMED, claim.app, claim.owner, claim.note)
        except CoterieError as error:
            error.outcome = Outcome.UNKNOWN
            raise
        return ClaimResult([Entry(*row) for row in rows], (), retry_s=0.0)

    def listening(self, app: str, listener: RunListener) -> AbstractContextManager[None]:
        return self._poller.listening_for_runs(app, listener)

    def send_hint(self, app: str, *, is_urgent: bool = False) -> None:
        self._poller.queued_runs(app, is_urgent=is_urgent)

    async def fronts(self, app: str, *, limit: int) -> list[GroupFront]:
        return [GroupFront(*row) for row in await self._search(_FRONTS, app, limit)]

    async def count_queued(self, app: str, prefix: str, *, since: float, limit: int) -> int:
        [[count]] = await self._search(_COUNT_QUEUED, app, prefix, prefix_upper_bound(prefix), since, limit)
        return int(count)

    async def in_group(self, app: str, group: str, *, after: QueuedRow | None, limit: int) -> list[QueuedRow]:
        if after is None:
            after = QueuedRow(-1, "", 0, "")
        return [QueuedRow(*row) for row in await self._database.query(_IN_GROUP, app, group, *after, limit)]

    async def timers(self, app: str, *, after: TimedKey, limit: int) -> list[TimedKey]:
        return [
            TimedKey(*row) for row in await self._database.query(_TIMERS, app, after.time, after.key, limit)
        ]

    async def owners(self, app: str) -> list[str]:
        return [owner for (owner,) in await self._database.query(_OWNERS, app)]

    async def owned_by(self, app: str, owner: str) -> list[OwnedRow]:
        return [OwnedRow(*row) for row in await self._database.query(_OWNED, app, owner)]

    async def slots(self, app: str, queue: str, *, limit: int) -> list[SlotRow]:
        return [SlotRow(*row) for row in await self._database.query(_SLOTS, app, queue, limit)]

    async def count_shares(self, app: str, queue: str, *, only_running: bool) -> int:
        [[count]] = await self._database.query(_COUNT_RUNNING if only_running else _COUNT_SHARES, app, queue)
        return int(count)

    async def count_slots_of_key(self, app: str, queue: str, queue_key: str) -> int:
        [[count]] = await self._database.query(_COUNT_OF_KEY, app, queue, queue_key)
        return int(count)

    async def key_to_lend(self, app: str, queue: str, lender: str) -> str | None:
        return next((key for (key,) in await self._database.query(_KEY_TO_LEND, app, queue, lender)), None)

    async def key_backlogs(self, app: str, prefix: str, *, limit: int) -> list[KeyBacklog]:
        rows = await self._search(_KEY_BACKLOGS, app, prefix, prefix_upper_bound(prefix), limit)
        return [KeyBacklog(*row) for row in rows]

    async def missing_indexes(self) -> list[str]:
        revision = await self._routines_revision()
        valid = {name for (name,) in await self._database.query(VALID_INDEXES)}
        return list(missing_indexes(valid, is_migrated=revision >= ROUTINES_REVISION))

    async def blocking_sessions(self) -> list[BlockingSession]:
        return [BlockingSession(*row) for row in await self._database.query(BLOCKING_SESSIONS)]

    async def has_key_limits(self) -> bool:
        return await self._routines_revision() >= KEY_LIMITS_REVISION

    async def _routines_revision(self) -> int:
        [[revision]] = await self._database.query("SELECT routines FROM coterie.meta")
        return int(revision)

    async def find(self, wanted: RowFilter, *, limit: int) -> list[RunRow]:
        if wanted.top_level:
            return await self._find_top_level(wanted, limit)
        return await self._find(Search(wanted), limit)

    async def _find_top_level(self, wanted: RowFilter, limit: int) -> list[RunRow]:
        """Search ever longer periods, since no index skips the rows of a task that has only children."""
        for newest in await self._find(Search(wanted._replace(top_level=False)), 1):
            for period_s in _PERIODS_S:
                rows = await self._find(Search(wanted, newest.created - period_s), limit)
                if len(rows) == limit or period_s == math.inf:
                    return rows
        return []

    async def _find(self, search: Search, limit: int) -> list[RunRow]:
        return [RunRow(*row) for row in await self._search(search.find(limit), *search.values)]

    async def count(self, wanted: RowFilter, *, by_queue: bool = False) -> list[tuple[str, str, int]]:
        search = Search(wanted)
        if by_queue:
            return await self._search(search.count_by_queue(), *search.values)
        return await self._search(search.count(), *search.values)

    async def count_by_time(self, wanted: RowFilter, step_s: int) -> list[tuple[int, str, int]]:
        search = Search(wanted)
        return await self._search(search.count_by_time(step_s), *search.values)

    async def count_roughly(self, app: str, status: str, *, exact_below: int) -> dict[str, int]:
        counts = dict(await self._search(COUNT_UP_TO, app, [status], exact_below))
        if exact_below in counts.values():
            for task, estimate in await self._search(SAMPLE, app, status):
                if counts.get(task) == exact_below:
                    counts[task] = max(exact_below, estimate)
        return counts

    async def errors(self, wanted: RowFilter) -> list[ErrorGroup]:
        search = Search(wanted)
        return [ErrorGroup(*row) for row in await self._search(search.errors(), *search.values)]

    async def latest(self, app: str, status: str, *, per_task: int) -> list[RunRow]:
        return [RunRow(*row) for row in await self._search(LATEST, app, [status], per_task)]

    async def _search(self, statement: str, *values: object) -> list[Any]:
        """Run two searches at most, so that slow ones leave the other connections to the node's work."""
        statement = in_schema(statement, self._database.config.schema)
        async with self._searching:
            return await self._database.fetch(AdHocQuery(statement), *values)

    async def tally(self, app: str, batch: str) -> Tally:
        [row] = await self._database.query(_TALLY, app, batch)
        return Tally(*row)

    async def open_transactions(self) -> set[str]:
        return {id_ for (id_,) in await self._database.query(_OPEN_TRANSACTIONS)}

    async def connections(self) -> ConnectionLimit:
        [row] = await self._database.query(_CLOSEST_CONNECTION_LIMIT)
        return ConnectionLimit(*row)

    async def oldest_transaction(self) -> OldTransaction | None:
        rows = await self._database.query(_OLDEST_TRANSACTION)
        if not rows:
            return None
        return OldTransaction(*rows[0])

    async def oldest_replica(self) -> OldReplica | None:
        rows = await self._database.query(_OLDEST_REPLICA)
        if not rows:
            return None
        return OldReplica(*rows[0])
