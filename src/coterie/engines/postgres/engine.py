"""Opens and closes the engine for PostgreSQL."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import Any

from ...errors import Conflict
from ...ports.clock import Clock
from ...ports.entropy import Entropy
from ...ports.store import Check, Commit
from ...ports.usage import Usage
from .config import PostgresConfig
from .connection import Connection
from .guarantees import Settings, guarantees
from .lane import Lane
from .log import QUERY_CONNECTIONS, Append, PostgresLog, pack_appends, pack_here, unpack_appends
from .operations import Operation, pack, pack_put, unpack
from .poller import Poller
from .schema import prepare
from .store import PostgresStore

__all__ = ["PostgresEngine", "open_engine"]

_CLOSE_S = 2.0
_APPLY = (
    "CALL @.apply($1, $2, $3, $4,"
    " $5::int[], $6::smallint[], $7::text[], $8::bigint[], $9::bytea[], NULL, NULL)"
)
_PUT = "CALL @.put($1, $2, $3, $4, $5, $6, NULL, NULL)"
_END_LEASE = "CALL @.end_lease($1, $2)"
# `end_lease` locks each entry, and by default the server has room for only a few thousand locks. So a lease
# with over 2,000 entries is marked as over, which keeps renewals out, and then shrinks by ordinary commits.
_SURPLUS = """
WITH surplus AS (SELECT key, version FROM @.kv WHERE lease = $1 AND lease <> 0 OFFSET 2000 LIMIT 1000),
  ended AS (UPDATE @.leases SET ends = least(ends, clock_timestamp())
    WHERE id = $1 AND (NOT $2 OR ends <= clock_timestamp()) AND EXISTS (SELECT FROM surplus) RETURNING id)
SELECT key, version, EXISTS (SELECT FROM ended) AS ended FROM surplus
"""
_AT_ONCE = 50
_APPEND_HERE = "SELECT * FROM @.append_here($1, $2, $3, $4, $5)"
_APPEND = (
    "SELECT * FROM"
    " @.append($1, $2, $3::text[], $4::int[], $5::bigint[], $6::int[], $7::bigint[], $8::bytea[])"
)


class PostgresEngine:
    """`Engine` on PostgreSQL: at most nine connections, each made when it is first needed."""

    name = "postgres"

    def __init__(self, config: PostgresConfig, clock: Clock, entropy: Entropy) -> None:
        self.config: PostgresConfig = config
        self._entropy = entropy
        self._loop = asyncio.get_running_loop()
        self._apply, self._put, self._append, self._append_here = (
            call.replace("@", config.schema) for call in (_APPLY, _PUT, _APPEND, _APPEND_HERE)
        )
        self._connections: list[Connection] = []
        self.gets: Connection = self._connection()
        self._queries = [self._connection() for _ in range(QUERY_CONNECTIONS)]
        self.polls: Connection = self._connection()
        self.poller: Poller = Poller(self._connection(), config, self._on_poll, entropy)
        self.commits: Lane[Operation] = Lane(
            self._connection(), config, entropy, pack=self._pack, unpack=unpack
        )
        self.contended: Lane[Operation] = Lane(
            self._connection(),
            config,
            entropy,
            pack=lambda each: (self._apply, pack(True, each)),
            unpack=unpack,
        )
        """Commits that wait for locks, so that other commits need not wait behind them."""
        self.appends: Lane[Append] = Lane(
            self._connection(),
            config,
            entropy,
            pack=self._pack_appends,
            unpack=unpack_appends,
        )
        self._ending: asyncio.Task[None] | None = None

    def _connection(self) -> Connection:
        self._connections.append(Connection(self.config, self._entropy))
        return self._connections[-1]

    async def open(self) -> None:
        """Connect, check the settings, and create the schema. Raises as `open_engine` says."""
        deadline = self._loop.time() + self.config.operation_timeout_s
        try:
            self.settings: Settings = await prepare(self.gets, self.config, deadline)
        except BaseException:
            self.gets.close()
            raise
        store, log = guarantees(self.settings)
        self.store: PostgresStore = PostgresStore(self, store)
        self.log: PostgresLog = PostgresLog(self, log)
        self.poller.busy = lambda: self.store.feed.watches
        self.poller.start()

    def _pack(self, operations: Sequence[Operation]) -> tuple[str, tuple[Any, ...]]:
        if len(operations) == 1 and (values := pack_put(operations[0])) is not None:
            return self._put, values
        return self._apply, pack(False, operations)

    def _pack_appends(self, appends: Sequence[Append]) -> tuple[str, tuple[Any, ...]]:
        if (values := pack_here(appends)) is not None:
            return self._append_here, values
        return self._append, pack_appends(appends)

    async def _on_poll(self, due: Sequence[int], prune: bool) -> None:
        """End the leases that are due, and show changes to the watches."""
        for lease in due:
            await self.end_lease(lease, due=True)
        if self.store.feed.watches:
            await self.store.changes.poll()
        if prune:
            await self.store.changes.prune()

    async def end_lease(self, lease: int, *, due: bool) -> None:
        """End a lease and delete its entries. With `due`, only if its time is over by then."""
        while entries := await self.query(_SURPLUS, lease, due):
            if not entries[0]["ended"]:  # It was renewed meanwhile.
                return
            parts = (entries[first : first + _AT_ONCE] for first in range(0, len(entries), _AT_ONCE))
            await asyncio.gather(*map(self._delete_unchanged, parts))
            if due:
                return  # The next poll continues, so that watches and other leases do not wait.
        await self.query(_END_LEASE, lease, due)

    async def _delete_unchanged(self, entries: Sequence[tuple[str, int, bool]]) -> None:
        checks = tuple(Check(key, version) for key, version, _ in entries)
        with suppress(Conflict):
            await self.store.commit(Commit((), tuple(check.key for check in checks), checks))

    async def query(self, statement: str, *values: Any, idempotent: bool = True) -> list[Any]:
        """Return the rows of `statement`, in which `@` stands for the schema."""
        deadline = self._loop.time() + self.config.operation_timeout_s
        return await self.free_connection().fetch(
            statement.replace("@", self.config.schema), *values, deadline=deadline, idempotent=idempotent
        )

    def free_connection(self) -> Connection:
        """Return the connection for queries with the fewest pending statements."""
        return min(self._queries, key=lambda connection: connection.pending)

    def queues(self) -> Iterable[Usage]:
        """Return how full its queues and pools are."""
        for lane in (self.commits, self.contended, self.appends):
            yield Usage("engine", "postgres writes", lane.queued, self.config.max_waiting)

    def statistics(self) -> dict[str, int | float | str]:
        return {
            "store_batches": self.commits.batches,
            "store_batches_contended": self.contended.batches,
            "store_queued": self.commits.queued + self.contended.queued,
            "store_watches": len(self.store.feed.watches),
            "store_polls": self.store.changes.polls,
            "log_batches": self.appends.batches,
            "log_queued": self.appends.queued,
            "connections_made": sum(connection.connects for connection in self._connections),
        }

    async def close(self) -> None:
        if self._ending is None:
            self._ending = self._loop.create_task(self._close())
        await asyncio.shield(self._ending)

    async def _close(self) -> None:
        await self.store.close()
        await self.log.close()
        await self.poller.close()
        await self.commits.close()
        await self.contended.close()
        await self.appends.close()
        for connection in self._connections:
            connection.close()
        with suppress(TimeoutError):
            async with asyncio.timeout(_CLOSE_S):
                for connection in self._connections:
                    await connection.wait_closed()
        # asyncio ends closed connections in the next turn of the loop.
        await asyncio.sleep(0)


async def open_engine(url: str, *, clock: Clock, entropy: Entropy) -> PostgresEngine:
    """Open the engine at `url`; see `PostgresConfig.from_url`.

    Raises `InvalidConfiguration` for a URL or a database that cannot be right, `PermissionDenied` for a
    refused login, `CorruptData` for tables of another version, `Unavailable` when nobody answers or only
    a standby does.
    """
    engine = PostgresEngine(PostgresConfig.from_url(url), clock, entropy)
    await engine.open()
    return engine
