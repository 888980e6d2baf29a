"""Runs statements on pooled connections, retries them when that is safe, and tracks their outcome."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import asyncpg

from ...concurrency.background import ignore_error, wait_at_most
from ...errors import CoterieError, Outcome, Unavailable
from ...ports.entropy import Entropy
from .config import PostgresConfig
from .connection import STUCK_S, error_of, has_become_read_only, read_only_error, tag_of, text_of
from .pool import ConnectionPool
from .scripts import in_schema

QUERIES_AT_ONCE = 3
"""The maximum number of concurrent queries. The other connections stay free for commits and renewals."""
_BACK_OFF_S = (0.02, 1.0)
_CLOSE_S = 2.0
_TIMER_ERROR_S = 0.01
"""How much earlier than its deadline a timer may fire."""
_AD_HOC_SETTINGS = "SET LOCAL jit = off; SET LOCAL plan_cache_mode = force_custom_plan"

# SQLSTATEs, by what they mean for the statement that failed.
_RETRY = {"40001", "40P01", "55P03", "57014"}
"""Serialization failure, deadlock, lock timeout or cancellation: rolled back, and safe to retry."""
_DISCONNECTED = ("57P", "08")
"""The server closed the connection, perhaps while a commit waited for standbys. The outcome is unknown."""
_READ_ONLY = "25006"
"""The server is a standby, or a primary that became one. Another host may accept writes."""
_ALREADY_APPLIED = "CT001"
"""Raised by the engine's own SQL functions when a batch was already applied."""


class AlreadyApplied(Exception):
    """A batch was resent although it had already been applied."""


class _ReadOnlyMeanwhile(Exception):
    """The server has answered, but is no longer the primary. So the answer may be out of date."""


class AdHocQuery(str):
    """A statement that is planned for its values each time, and never compiled.

    The best plan of a search depends on its values. Its estimated cost would also trigger the JIT.
    """

    __slots__ = ()


class PostgresDatabase:
    """One engine's access to a PostgreSQL database. It connects on first use."""

    def __init__(self, config: PostgresConfig, entropy: Entropy) -> None:
        self.config: PostgresConfig = config
        self.pool: ConnectionPool = ConnectionPool(config)
        self.max_locks: int = 1024
        """How many keys one transaction may lock. `inspect` derives it from the server's settings."""
        self.listen: Callable[[Any], Awaitable[None]] | None = None
        """Called with a connection just before it becomes the listener, which receives notifications."""
        self.tables_oid: int | None = None
        """The OID of the table `kv` that this process has accepted."""
        self.on_new_tables: Callable[[], Awaitable[None]] | None = None
        """Raises unless the process may work with tables that have another OID."""
        self._entropy = entropy
        self._loop = asyncio.get_running_loop()
        self._tag = tag_of(config)
        self._retry_after: dict[str, float] = {}
        """For each statement that has timed out, the earliest time at which it may be sent again."""
        self._queries = asyncio.Semaphore(QUERIES_AT_ONCE)
        self._listener_lock = asyncio.Semaphore()
        self._pending = 0
        self._ended = asyncio.Event()

    async def check_tables(self, oid: int) -> None:
        """Call `on_new_tables` if the table `kv` was created again."""
        if self.on_new_tables is not None and self.tables_oid not in {None, oid}:
            await self.on_new_tables()
            self.tables_oid = oid

    async def query(
        self, statement: str, *values: object, idempotent: bool = True, listener: bool = False
    ) -> list[Any]:
        """Like `fetch`, but first adapt the statement to the name of the engine's schema."""
        statement = in_schema(statement, self.config.schema)
        return await self.fetch(statement, *values, idempotent=idempotent, listener=listener)

    async def fetch(
        self, statement: str, *values: object, idempotent: bool = True, listener: bool = False
    ) -> list[Any]:
        """Run `statement` and return its rows, retrying until the operation timeout.

        A statement that is not `idempotent` is not retried once its outcome is unknown. Statements with
        `listener` run one at a time, and only after a connection has started listening. Raises `Unavailable`
        with an accurate outcome, or `AlreadyApplied`.
        """
        deadline = self._loop.time() + self.config.operation_timeout_s
        # Use a separate task that survives the caller's cancellation. Otherwise asyncpg would cancel the
        # statement on the server, which keeps the connection busy.
        fetching = self._loop.create_task(
            self.fetch_in_turn(statement, values, deadline, idempotent, listener)
        )
        try:
            return await asyncio.shield(fetching)
        except asyncio.CancelledError:
            fetching.add_done_callback(ignore_error)
            raise

    async def fetch_in_turn(
        self,
        statement: str,
        values: tuple[object, ...],
        deadline: float,
        idempotent: bool = True,
        listener: bool = False,
    ) -> list[Any]:
        """Like `fetch`, for a caller that is never cancelled. `deadline` is on the event loop's clock."""
        self._pending += 1
        try:
            async with self._listener_lock if listener else self._queries:
                return await self.fetch_now(statement, values, deadline, idempotent, listener)
        finally:
            self._pending -= 1
            if self.pool.closed and not self._pending:
                self._ended.set()

    async def fetch_now(
        self,
        statement: str,
        values: tuple[object, ...],
        deadline: float,
        idempotent: bool = True,
        listener: bool = False,
    ) -> list[Any]:
        """Like `fetch_in_turn`, but bypass the limit on concurrent queries.

        This is for callers that run only one statement at a time.
        """
        outcome = Outcome.NOT_APPLIED
        pause_s = _BACK_OFF_S[0]
        trouble: Exception | None = None
        if statement in self._retry_after:
            await asyncio.sleep(min(self._retry_after[statement], deadline) - self._loop.time())
        while True:
            try:
                connection = await self.pool.take(deadline, listener=listener)
                return await self._fetch(connection, statement, values, deadline, listener)
            except _ReadOnlyMeanwhile:
                trouble = read_only_error(self.config)
                outcome = Outcome.UNKNOWN
            except CoterieError as error:  # The pool could not provide a connection.
                trouble = self._choose_cause(trouble, error, deadline)
                if not isinstance(error, Unavailable) or self.pool.closed:
                    error.outcome = outcome
                    raise
            except asyncpg.PostgresError as error:
                trouble = error
                state = error.sqlstate or ""
                if state == _ALREADY_APPLIED:
                    raise AlreadyApplied from None
                if state.startswith(_DISCONNECTED):
                    outcome = Outcome.UNKNOWN
                elif state not in _RETRY and state != _READ_ONLY:
                    raise error_of(error, self.config, outcome) from error
            except (OSError, asyncpg.InterfaceError, asyncpg.InternalClientError) as error:
                trouble = error
                outcome = Outcome.UNKNOWN
            pause_s = min(pause_s * (1.5 + self._entropy.random()), _BACK_OFF_S[1])
            is_unsafe_to_retry = outcome is Outcome.UNKNOWN and not idempotent
            if self.pool.closed or is_unsafe_to_retry or self._loop.time() + pause_s >= deadline:
                raise self._outage(trouble, outcome, deadline) from trouble
            await asyncio.sleep(pause_s)

    def _choose_cause(self, earlier: Exception | None, latest: Exception, deadline: float) -> Exception:
        """Keep an attempt that merely ran out of time from hiding why the server refused the others."""
        if isinstance(earlier, Unavailable) and self._has_passed(deadline):
            return earlier
        return latest

    def _has_passed(self, deadline: float) -> bool:
        return self._loop.time() > deadline - _TIMER_ERROR_S

    def _outage(self, trouble: Exception, outcome: Outcome, deadline: float) -> Unavailable:
        if isinstance(trouble, Unavailable) and trouble.hint:  # It names the host, and says what to do.
            return Unavailable(trouble.message, hint=trouble.hint, outcome=outcome)
        was_sent = not isinstance(trouble, CoterieError)
        if was_sent and self._has_passed(deadline) and not self.pool.locked:
            return Unavailable(
                f"a statement on {self.config.server_name} timed out after "
                f"{self.config.operation_timeout_s:g} s",
                hint="if pg_stat_activity shows it, it is slow or waits for a standby. If not, check the "
                "network",
                outcome=outcome,
            )
        return Unavailable(
            f"{self.config.server_name} is not responding: {self.pool.locked or text_of(trouble)}",
            hint="check that the server is running, and that this machine can reach it",
            outcome=outcome,
        )

    async def _fetch(
        self, connection: Any, statement: str, values: tuple[object, ...], deadline: float, listener: bool
    ) -> list[Any]:
        """Run the statement once and return the connection to the pool, closing it first if unusable."""
        pool = self.pool
        timer = self._loop.call_at(deadline, self._on_timeout, connection, statement, self._loop.time())
        try:
            if listener and self.listen and (pool.listener is None or pool.listener.is_closed()):
                await self.listen(connection)
                pool.listener = connection
            if isinstance(statement, AdHocQuery):
                async with connection.transaction():
                    await connection.execute(_AD_HOC_SETTINGS)
                    rows: list[Any] = await connection.fetch(self._tag + statement, *values)
            else:
                rows = await connection.fetch(self._tag + statement, *values)
            if has_become_read_only(connection):
                connection.terminate()
                raise _ReadOnlyMeanwhile
            return rows
        except AttributeError as error:
            # asyncpg raises AttributeError if the connection is closed between two steps of a query.
            if not connection.is_closed():
                raise
            raise asyncpg.InterfaceError("the connection to PostgreSQL was closed") from error
        except asyncpg.PostgresError as error:
            if (error.sqlstate or "").startswith((*_DISCONNECTED, _READ_ONLY)):
                connection.terminate()
            raise
        except OSError, asyncpg.InterfaceError, asyncpg.InternalClientError:
            connection.terminate()
            raise
        finally:
            timer.cancel()
            pool.give(connection)

    def _on_timeout(self, connection: Any, statement: str, sent: float) -> None:
        # Delay the next attempt at this statement. Queued statements arrive with little time left, and each
        # would leave behind a backend that has not waited long enough (`STUCK_S`) to be cancelled.
        self._retry_after[statement] = until = sent + min(STUCK_S, self.config.operation_timeout_s / 2)
        self._loop.call_at(until, self._retry_after.pop, statement, None)
        connection.terminate()

    async def execute(self, script: str, deadline: float) -> None:
        """Run a script of several statements, without retrying."""
        connection = await self.pool.take(deadline)
        timer = self._loop.call_at(deadline, connection.terminate)
        try:
            await connection.execute(script)
        except asyncpg.PostgresError as error:
            raise error_of(error, self.config, Outcome.UNKNOWN) from error
        except (OSError, asyncpg.InterfaceError, asyncpg.InternalClientError) as error:
            raise Unavailable(f"{self.config.server_name}: {text_of(error)}") from error
        finally:
            timer.cancel()
            self.pool.give(connection)

    async def close(self) -> None:
        """Close all connections. Running statements fail with `Unavailable`, even if their callers left."""
        self.pool.close()
        await self.pool.wait_closed()
        if self._pending:
            await wait_at_most(self._ended, _CLOSE_S)
        # asyncio finishes closing transports in the next event loop iteration.
        await asyncio.sleep(0)
