"""Access to the application's SQL database from one node or one `app.connect()`."""

import asyncio
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from functools import cached_property, partial
from typing import Any, Literal, NamedTuple

from msgspec.structs import replace

from ..concurrency.background import cancel_and_wait, ignore_error
from ..concurrency.threads import Threads
from ..effects.error_registry import ErrorRegistry
from ..effects.stalls import mark_waiting_on
from ..errors import Outcome, Unavailable
from ..kernel.runtime import Runtime
from ..ports.guarantees import SharingScope
from ..ports.places import Place
from ..ports.run_table import BlockingSession
from ..runs.client import Runs
from ..runs.search import checked_filter, find_runs
from ..runs.state import UNFINISHED
from ..storage.places import PlaceRecord
from ..system.sql_locks import BLOCKING_SESSIONS, BLOCKING_SESSIONS_OF_MYSQL
from .connector import THE_DATABASE, Connector, Dialect, OwnSql, Sql, SqlResult
from .engine_record import EngineIdentity, EngineRecord, engine_identity
from .outbox import apply_row, is_plain_start, lane_of, time_in
from .schema import listed
from .turns import Turns

HELD_LANES = "SELECT lane FROM coterie_outbox WHERE retry_at > 0"
"""The query for the lanes that are blocked by a row that could not be applied."""
_TIMEOUT_S = 60.0
_CLOSE_S = 1.0
_POLLS = 20
KEPT_S = 86_400
"""The minimum lifetime of a step's record.

A node that froze just before its transaction must still find the record when it wakes up.
"""


class StuckRow(NamedTuple):
    """An outbox row that could not be applied."""

    id: int
    subject: str
    error: str


class Places(NamedTuple):
    """Where the engine expects a database, and where it is."""

    recorded: Place
    found: Place
    has_lost_id: bool
    """Whether it is the recorded database, but was emptied or created again."""


_USE_INDEXES = """
SELECT set_config('enable_seqscan', 'off', true), set_config('enable_sort', 'off', true),
  set_config('jit', 'off', true)
"""
_IF_READ_ONLY = {
    Dialect.POSTGRESQL: "SELECT NULL, concat(host(inet_server_addr()), ':', current_setting('port')){nulls} "
    "WHERE current_setting('transaction_read_only') = 'on'",
    Dialect.MYSQL: "SELECT NULL, CONCAT(@@hostname, ':', @@port){nulls} FROM DUAL "
    "WHERE CONCAT(@@read_only) NOT IN ('0', 'OFF') OR @@innodb_read_only",
}
"""Returns a row without an id, but with the server's address, only if the server does not accept writes."""


class TablesBinding:
    """Runs Coterie's own SQL statements. `source` distinguishes this app's rows from those of other apps.

    It takes connections from the application's pool, unless that is exhausted or `avoids_pool` is set.
    """

    def __init__(
        self, runtime: Runtime, connector: Connector, source: str, *, avoids_pool: bool = False
    ) -> None:
        self._avoids_pool = avoids_pool
        self.runtime = runtime
        self.connector = connector
        self.source = source
        self.errors: ErrorRegistry = runtime.app._errors
        self._threads = Threads(4, "coterie-tables")
        self._bridged: set[asyncio.Task[Any]] = set()
        self._engine: EngineIdentity | None = None
        is_engine_local = runtime.ports.store.guarantees.scope < SharingScope.NETWORK
        self._record = EngineRecord(connector, source, is_engine_local=is_engine_local)
        self._place_record = PlaceRecord(runtime.ports.store, runtime.app.name, source.partition("/")[2])
        # Each test has a new engine, and may reuse its database.
        self._ignores_record = runtime.ports.is_for_tests

    @cached_property
    def turns(self) -> Turns:
        """The turns of this node's SQL steps. A session factory may be bound late, so this is lazy."""
        return Turns(self.connector.pool_size)

    async def call[T](self, work: Callable[[], T]) -> T:
        """Run blocking code on threads that user code cannot occupy. Raises `Unavailable` on a timeout."""
        if not self.connector.is_async:
            return await self._call(work)
        # Like a thread, it outlives a cancelled caller. A driver that is interrupted may lose a connection.
        task = asyncio.create_task(self._call(work))
        self._bridged.add(task)
        task.add_done_callback(self._bridged.discard)
        task.add_done_callback(ignore_error)
        await asyncio.wait([task])
        return task.result()

    async def _call[T](self, work: Callable[[], T]) -> T:
        try:
            async with asyncio.timeout(_TIMEOUT_S):
                if self.connector.is_async:
                    return await self.connector.bridged(work)
                return await asyncio.get_running_loop().run_in_executor(self._threads, work)
        except TimeoutError:
            outage = Unavailable(f"the database did not respond within {_TIMEOUT_S:g} s")
            raise mark_waiting_on(outage, THE_DATABASE) from None

    async def execute(self, *statements: str, **parameters: object) -> SqlResult:
        """Commit each statement in turn, and return the result of the last. Statements may use `:source`."""

        def execute(sql: Sql) -> SqlResult:
            return [sql.execute(each, source=self.source, **parameters) for each in statements][-1]

        return await self._call_connected(execute)

    async def read_outbox(
        self,
        columns: Sequence[str],
        condition: str,
        most: int,
        *,
        before: Sequence[str] = (),
        by_index: bool = False,
    ) -> list[tuple[Any, ...]]:
        """Commit the statements `before`, and return the id, token and `columns` of the first matching rows.

        With `by_index`, PostgreSQL avoids reading the whole table, as it would if the table has grown since
        autovacuum last found it empty. Raises `Unavailable` on a read-only server. After a switchover, the
        old primary may keep answering, with an outbox that stays empty.
        """
        dialect = self.connector.dialect
        select = (
            f"SELECT id, token, {', '.join(columns)} FROM coterie_outbox "
            f"WHERE source = :source AND {condition} ORDER BY id LIMIT {most:d}"
        )
        if dialect in _IF_READ_ONLY:
            if_read_only = _IF_READ_ONLY[dialect].format(nulls=", NULL" * len(columns))
            select = f"({select}) UNION ALL {if_read_only}"

        def read(sql: OwnSql) -> list[tuple[Any, ...]]:
            for statement in before:  # In a transaction, a frozen node would keep the rows locked.
                sql.execute(statement, source=self.source)
            with ExitStack() as stack:
                if by_index and dialect is Dialect.POSTGRESQL:
                    stack.enter_context(sql.atomic("READ COMMITTED"))
                    sql.execute(_USE_INDEXES)
                rows = [tuple(row) for row in sql.execute(select, source=self.source).rows]
            server = next((row[1] for row in rows if row[0] is None), None)
            if server is not None:
                sql.discard()
                raise Unavailable(
                    f"{self.connector!r} does not accept writes: {server} is a standby or read-only",
                    hint="check that its address leads to the primary",
                    outcome=Outcome.NOT_APPLIED,
                )
            return sorted(rows)  # A UNION need not keep the order.

        return await self._call_connected(read)

    async def claim_outbox(self) -> None:
        """Record this engine in the database, and the database's place in the engine.

        Raises `InvalidConfiguration` if either of them has recorded another.
        """
        if self._ignores_record:
            return
        places = await self.places()
        self.check_place(places)
        engine = await self._identity()
        await self._call_connected(lambda sql: self._record.claim(sql, engine))
        id_ = None
        if places is not None and places.has_lost_id:
            id_ = places.recorded.id
            await self._place_record.write(replace(places.found, id=id_))
        claim = partial(self._record.claim_place, entropy=self.runtime.ports.entropy, id_=id_)
        await self._place_record.claim(partial(self._call_connected, claim))

    async def places(self) -> Places | None:
        """Return the recorded and the actual place of this database, or None if the engine has no record."""
        # In this order, because a database gets its id before the engine records that.
        recorded = None if self._ignores_record else await self._place_record.read()
        if recorded is None:
            return None
        found = await self._call_connected(self._record.place)
        has_lost_id = found.was_emptied(recorded)
        if not has_lost_id and found.was_recreated(recorded):
            has_lost_id = not await self._has_open_runs()  # Those may refer to rows of the old database.
        return Places(recorded, found, has_lost_id)

    async def _has_open_runs(self) -> bool:
        runs = self.runtime.bindings.get(Runs)
        if runs is None:
            return False
        return bool(await find_runs(runs, checked_filter(runs, {"status": UNFINISHED}), limit=1))

    def check_place(self, places: Places | None) -> None:
        """Raise `InvalidConfiguration` if `places` shows that the engine works with another database."""
        if places is not None and not places.has_lost_id:
            self._place_record.check(places.recorded, places.found)

    async def recorded_engine(self) -> EngineIdentity | None:
        """Return the engine that drains the outbox, if one is recorded."""
        if self._ignores_record:
            return None
        return await self._call_connected(self._record.read)

    async def check_engine(self, recorded: EngineIdentity | None) -> None:
        """Raise `InvalidConfiguration` if `recorded` is another engine than this one."""
        if recorded is not None:
            self._record.check(recorded, await self._identity())

    async def drain_condition(self) -> str:
        """Return a SQL condition that holds unless another engine drains the outbox."""
        if self._ignores_record:
            return "1 = 1"
        engine = await self._identity()
        is_other = f"engine_id NOT IN {listed([engine.id])}"
        return f"NOT EXISTS (SELECT 1 FROM coterie_engine WHERE source = :source AND {is_other})"

    async def _call_connected[T](self, work: Callable[[OwnSql], T]) -> T:
        def run() -> T:
            outside_pool = self._avoids_pool or self.connector.is_pool_exhausted()
            with self.connector.connected(outside_pool=outside_pool) as sql, self.connector.needing_tables():
                return work(sql)

        return await self.call(run)

    async def _identity(self) -> EngineIdentity:
        if self._engine is None:
            runtime = self.runtime
            ports = runtime.ports
            url = runtime.config.store or runtime.config.engine_url(runtime.app.name)
            self._engine = await engine_identity(ports.store, runtime.app.name, url, ports.entropy)
        return self._engine

    async def has_pending(self, path: str = "") -> bool:
        """Return whether the outbox has a row for the run `path` or, without `path`, any unblocked row."""
        which = "lane = :lane" if path else f"lane NOT IN ({HELD_LANES})"
        statement = f"SELECT 1 FROM coterie_outbox WHERE source = :source AND {which} LIMIT 1"
        return bool((await self.execute(statement, lane=lane_of(path))).rows)

    async def apply_start(self, path: str) -> None:
        """Start the run at `path` now, without waiting for the relay, if an outbox row would start it.

        The row stays in the outbox. The relay later finds that the run exists, and deletes the row. A start
        with a signal or with `unique` is left to the relay, because it would otherwise take effect twice.
        """
        first = "SELECT body FROM coterie_outbox WHERE source = :source AND lane = :lane ORDER BY id LIMIT 1"
        for (body,) in (await self.execute(first, lane=lane_of(path))).rows:
            if is_plain_start(self.runtime.app._payload_hook, bytes(body)):
                await self.check_engine(await self.recorded_engine())
                await apply_row(self.runtime, bytes(body))

    def by_key(self, verb: Literal["DELETE", "UPDATE"], table: str) -> str:
        """Return the beginning of a statement that changes rows by primary key.

        MySQL needs an index hint. It prefers to scan a small table, and the scan would block on every row
        that an open transaction has locked.
        """
        is_mysql = self.connector.dialect is Dialect.MYSQL
        target, hint = (f" {table}", " FORCE INDEX (PRIMARY)") if is_mysql else ("", "")
        if verb == "DELETE":
            return f"DELETE{target} FROM {table}{hint}"
        return f"UPDATE {table}{hint}"

    async def stuck(self, limit: int = 100) -> list[StuckRow]:
        """Return the first `limit` outbox rows that could not be applied."""
        found = await self.execute(
            "SELECT id, subject, error FROM coterie_outbox WHERE source = :source AND retry_at > 0 "
            f"ORDER BY id LIMIT {limit:d}"
        )
        return [StuckRow(*row) for row in found.rows]

    async def blocking_sessions(self) -> list[BlockingSession]:
        """Return the sessions for whose locks others have long waited. SQLite does not know them."""
        if self.connector.dialect is Dialect.POSTGRESQL:
            return [BlockingSession(*row) for row in (await self.execute(BLOCKING_SESSIONS)).rows]
        if self.connector.dialect is Dialect.MYSQL:
            with suppress(Exception):  # The user may not have the rights, and each driver has its own error.
                found = await self.execute(BLOCKING_SESSIONS_OF_MYSQL)
                return [BlockingSession(pid, text, f"KILL {pid};") for pid, text in found.rows]
        return []

    async def stalled(self, wait_s: float) -> str | None:
        """Return the subject of the first unblocked row, if that row is still first after `wait_s`."""
        read_first = partial(self.read_outbox, ("subject",), f"lane NOT IN ({HELD_LANES})", 1)
        rows = await read_first()
        for _ in range(_POLLS if rows else 0):
            await asyncio.sleep(wait_s / _POLLS)
            if await read_first() != rows:
                return None
        return str(rows[0][-1]) if rows else None

    async def oldest_row_time(self) -> float | None:
        """Return when the first row of the outbox was written, if there is one and its token says so."""
        rows = await self.read_outbox(("lane",), "1 = 1", 1, by_index=True)
        return time_in(rows[0][1]) if rows else None

    def next_check(self, needed_s: float = 0.0) -> int:
        """Return when to check whether a step's record can be deleted, if it is needed for `needed_s`."""
        return int(self.runtime.ports.clock.time() + needed_s) + KEPT_S

    async def clean(self) -> None:
        """Delete the step records whose owner is no longer in the Store.

        Age alone is not enough, because a parked run may be retried at any time.
        """
        store = self.runtime.ports.store
        now = int(self.runtime.ports.clock.time())
        due = "SELECT step_key, owner FROM coterie_step WHERE check_at < :now AND source = :source LIMIT 500"
        delete = self.by_key("DELETE", "coterie_step")
        update = self.by_key("UPDATE", "coterie_step")
        while rows := (await self.execute(due, now=now)).rows:
            gone = [key for key, owner in rows if not (await store.scan(owner, limit=1)).entries]
            await self.execute(
                f"{delete} WHERE step_key IN {listed(gone)}",
                f"{update} SET check_at = :at WHERE step_key IN {listed([k for k, _ in rows])}",
                at=self.next_check(),
            )

    async def close(self) -> None:
        """Stop the threads.

        Wait briefly for them to return their connections, because a lifespan may dispose of the pool next.
        """
        self._threads.close()
        for _ in range(_POLLS):
            if self._threads.busy or self._bridged:
                await asyncio.sleep(_CLOSE_S / _POLLS)
        await cancel_and_wait(list(self._bridged))
