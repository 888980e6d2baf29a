"""The `Lifeline` on PostgreSQL: each node holds an advisory lock in a session of its own.

The server releases the lock when the session ends. But sessions also end when the server restarts, or when
the network fails. So a free lock is evidence only to a session that has seen the lock held, and that has had
prompt responses ever since. A connection pooler keeps and ends sessions as it likes, so a node behind a
pooler neither takes a lock nor looks at those of others.

The session also extends the node's lease. While 32 threads compete for the GIL, an iteration of the event
loop can take a second. An ordinary renewal waits for its batch and for a connection, and may time out again
and again. The statement here is a single message on a connection that is already open.
"""

import asyncio
from collections.abc import Collection
from dataclasses import replace
from typing import Any

import asyncpg

from ...errors import CoterieError, Unavailable
from .config import PostgresConfig
from .connection import connect, text_of
from .scripts import in_schema

_LOCK = "SELECT pg_advisory_lock(coterie.lock_id('node', $1))"
_FREE = """
SELECT id FROM unnest($1::text[]) AS nodes (id)
WHERE pg_try_advisory_xact_lock_shared(coterie.lock_id('node', id))
"""
_EXTEND = """
SELECT set_config('synchronous_commit', 'off', true);
UPDATE coterie.leases SET ends = clock_timestamp() + ttl_us * interval '1 microsecond'
WHERE id = {lease} AND ends > statement_timestamp() AND ends > clock_timestamp()
  AND pg_try_advisory_xact_lock(coterie.lock_id('lease', '{lease}'))
"""
_PROMPT_S = 2.0
"""A slower response means that the server or the network has stalled, which may have ended other sessions."""
_TIMEOUT_S = 60.0
"""Much longer than other timeouts, because a node that gives up its session looks dead."""
_ERRORS = (CoterieError, OSError, asyncpg.PostgresError, asyncpg.InterfaceError, asyncpg.InternalClientError)


class SessionLifeline:
    """Uses a connection outside the pool, because the pool closes connections whose statement is slow."""

    poll_s = 2.0
    grace_s = 5.0
    is_certain = False

    def __init__(self, config: PostgresConfig, node_id: str) -> None:
        self._config = replace(config, keepalives=None)  # A short gap must not make the node look dead.
        self._node_id = node_id
        self._time = asyncio.get_running_loop().time
        self._connection: Any = None
        self._in_use = asyncio.Lock()
        self._seen_holding: set[str] = set()
        """The nodes whose lock this session has seen held."""

    async def hold(self) -> None:
        async with self._in_use:
            if self._is_connected:
                return
            self._seen_holding.clear()
            try:
                await self._connect()
            except _ERRORS as error:
                self.close()
                raise Unavailable(f"cannot take the node's advisory lock: {text_of(error)}") from error

    @property
    def _is_connected(self) -> bool:
        return self._connection is not None and not self._connection.is_closed()

    async def _connect(self) -> None:
        deadline = self._time() + self._config.operation_timeout_s
        self._connection, _ = await connect(self._config, deadline)
        async with asyncio.timeout_at(deadline):
            if not self._connection.is_pooled:
                await self._connection.execute("SET idle_session_timeout = 0")  # A blocked node is idle.
                await self._connection.execute(in_schema(_LOCK, self._config.schema), self._node_id)

    async def keep_alive(self, lease: int) -> None:
        statement = in_schema(_EXTEND, self._config.schema).format(lease=lease)
        async with self._in_use:
            if not self._is_connected:
                return
            try:
                await self._connection.execute(statement, timeout=_TIMEOUT_S)
            except asyncpg.SerializationError, asyncpg.QueryCanceledError, asyncpg.LockNotAvailableError:
                pass  # The session is intact, and must keep its lock.
            except _ERRORS:
                self.close()

    async def find_broken(self, members: Collection[str]) -> Collection[str]:
        began = self._time()
        async with self._in_use:
            others = self._seen_holding.union(members) - {self._node_id}
            if not others or not self._is_connected or self._connection.is_pooled:
                return ()
            try:
                statement = in_schema(_FREE, self._config.schema)
                rows = await self._connection.fetch(statement, list(others), timeout=_TIMEOUT_S)
            except _ERRORS:
                self.close()
                return ()
            if self._time() - began > _PROMPT_S:
                self._seen_holding.clear()
            free = {row["id"] for row in rows}
            self._seen_holding |= others - free
            return sorted(self._seen_holding & free)

    def forget(self, node_id: str) -> None:
        self._seen_holding.discard(node_id)

    def close(self) -> None:
        if self._connection is not None:
            self._connection.terminate()
