"""Lets a PostgreSQL database take part in an app's transactions, as a `Participant`."""

import asyncio
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Any

import asyncpg

from ...errors import Conflict, InvalidArgument, InvalidConfiguration, Outcome, Overloaded, Unavailable
from ...ports.entropy import Entropy
from ...ports.usage import Usage
from .config import PostgresConfig
from .connection import connect_errors, open_connection
from .database import PostgresDatabase

_MAX_CONNECTIONS = 10
"""The maximum number of concurrent transactions per node. Others wait up to `operation_timeout_s`."""
_CONFLICT_ERRORS = (asyncpg.SerializationError, asyncpg.DeadlockDetectedError, asyncpg.LockNotAvailableError)
"""Errors that mean the transaction conflicted with another one, or waited too long for a lock."""
_CONNECTION_ERRORS = (asyncpg.PostgresError, asyncpg.InterfaceError, OSError)
"""The errors that a statement may raise when its connection is lost."""
# Deferred triggers and held cursors are application code. They must run now or never, not during the commit.
_FINISH = """
SET CONSTRAINTS ALL IMMEDIATE; CLOSE ALL;
SET LOCAL role TO DEFAULT; SET LOCAL search_path = pg_catalog, pg_temp
"""


class PostgresBranch:
    """A `Branch`: one transaction on a pooled connection."""

    def __init__(self, pool: Any, connection: Any, transaction: Any, config: PostgresConfig) -> None:
        self.connection: Any = connection
        self.remedy: str = ""
        """How the user could avoid a two-phase commit, if this branch is in the engine's own database."""
        self._pool = pool
        self._transaction = transaction
        self._config = config
        self._closed = False

    async def number(self) -> str:
        if not self.connection.is_in_transaction():
            raise InvalidArgument(
                f"the function committed or rolled back its transaction in {self._config.server_name} by "
                "itself",
                hint="leave COMMIT and ROLLBACK to Coterie",
            )
        with self.meanings():
            number = await self.connection.fetchval("SELECT pg_current_xact_id_if_assigned()::text")
            if number:
                await self.connection.execute(_FINISH)
        return number or ""

    async def prepare(self, name: str) -> None:
        # If a statement has failed, the server rolls back instead of preparing, without an error. That cannot
        # go unnoticed, because `number` would already have failed.
        with self.meanings():
            await self.connection.execute(f"PREPARE TRANSACTION '{name}'")

    @contextmanager
    def meanings(self) -> Iterator[None]:
        """Convert database errors raised in the block to Coterie errors, using `meaning`."""
        try:
            yield
        except Exception as error:
            meaning = self.meaning(error)
            if meaning is error:
                raise
            raise meaning from error

    async def close(self) -> None:
        if self._closed:
            return
        self._closed = True
        try:
            if not self._is_lost():
                if not self.connection.is_in_transaction():
                    await self.connection.execute("BEGIN")  # Gives asyncpg a transaction to roll back.
                await self._transaction.rollback()
        except BaseException as error:  # Dropping the connection makes the server roll back.
            self.terminate()
            if not isinstance(error, Exception):
                raise
        finally:
            await self._pool.release(self.connection)

    def terminate(self) -> None:
        """Close the connection immediately."""
        if not self._is_lost():
            self.connection.terminate()

    def _is_lost(self) -> bool:
        try:
            return bool(self.connection.is_closed())
        except asyncpg.InterfaceError:  # The pool has already reclaimed the connection.
            return True

    def meaning(self, error: Exception) -> Exception:
        server = self._config.server_name
        if isinstance(error, _CONFLICT_ERRORS):
            return Conflict(f"{server}: {error}")
        if isinstance(error, asyncpg.InFailedSQLTransactionError):
            return InvalidArgument(
                f"a statement has failed in {server}, so the transaction cannot be committed there",
                hint="to recover from an error, put the statement in `async with connection.transaction():`",
            )
        if isinstance(error, asyncpg.ObjectNotInPrerequisiteStateError) and "disabled" in str(error):
            hint = "set it to the number of its connections, for instance 100, and restart the server"
            return InvalidConfiguration(
                f"{server} cannot prepare transactions: its setting max_prepared_transactions is 0",
                hint=f"{self.remedy}; or {hint}" if self.remedy else hint,
            )
        if isinstance(error, _CONNECTION_ERRORS) and self._is_lost():
            return Unavailable(f"{server} has closed the connection: {error}", outcome=Outcome.NOT_APPLIED)
        return error


class PostgresParticipant:
    """A `Participant` on PostgreSQL. It connects on first use."""

    def __init__(self, url: str, *, entropy: Entropy) -> None:
        self._config = PostgresConfig.from_url(url)
        self._entropy = entropy
        self._pool: Any = None
        self._ends: PostgresDatabase | None = None

    def queues(self) -> Iterable[Usage]:
        """Yield the number of pooled connections in use, and the limit."""
        used = 0 if self._pool is None else self._pool.get_size() - self._pool.get_idle_size()
        yield Usage("database", self._config.server_name, used, _MAX_CONNECTIONS)

    async def begin(self) -> PostgresBranch:
        config = self._config
        if self._pool is None:
            self._pool = asyncpg.create_pool(
                min_size=0, max_size=_MAX_CONNECTIONS, connect=self._connect, reset=_reset
            )
        with connect_errors(config):
            await self._pool
            try:
                connection = await self._pool.acquire(timeout=config.operation_timeout_s)
            except TimeoutError:
                if self._pool.get_size() < _MAX_CONNECTIONS:
                    raise
                raise Overloaded(
                    f"this node has reached its limit of {_MAX_CONNECTIONS} open transactions in "
                    f"{config.server_name}",
                    hint="keep them short, or start more nodes",
                ) from None
        transaction = connection.transaction()
        branch = PostgresBranch(self._pool, connection, transaction, config)
        try:
            with branch.meanings():
                await transaction.start()
                # Neither database can detect a deadlock that spans two databases, so lock waits time out.
                timeout_ms = round(config.operation_timeout_s * 1000)
                await connection.execute(f"SET LOCAL lock_timeout = {timeout_ms}")
        except BaseException:
            await branch.close()
            raise
        return branch

    async def _connect(self, *_: object, **_options: object) -> Any:
        deadline = asyncio.get_running_loop().time() + self._config.operation_timeout_s
        return await open_connection(self._config, deadline)

    async def end(self, name: str, number: str, *, commit: bool) -> bool | None:
        verb = "COMMIT" if commit else "ROLLBACK"
        try:
            await self._fetch(f"{verb} PREPARED '{name}'")
        except Unavailable as error:
            if not isinstance(error.__cause__, asyncpg.UndefinedObjectError):
                raise
        else:
            return commit
        [[status]] = await self._fetch("SELECT pg_xact_status($1::text::xid8)", number)
        if status == "in progress":
            raise Unavailable(
                f"{self._config.server_name} has not yet committed or rolled back its transaction {number}"
            )
        return None if status is None else status == "committed"

    async def prepared(self, prefix: str) -> list[str]:
        rows = await self._fetch(
            "SELECT gid FROM pg_prepared_xacts WHERE database = current_database() AND starts_with(gid, $1)",
            prefix,
        )
        return [row["gid"] for row in rows]

    async def _fetch(self, statement: str, *values: object) -> list[Any]:
        if self._ends is None:
            self._ends = PostgresDatabase(self._config, self._entropy)
        return await self._ends.fetch(statement, *values)

    async def close(self) -> None:
        if self._ends is not None:
            await self._ends.close()
        if self._pool is not None:
            self._pool.terminate()
        await asyncio.sleep(0)  # asyncio finishes closing transports in the next event loop iteration.


async def _reset(connection: Any) -> None:
    """Reset a released connection. Behind a pooler, `RESET ALL` would reach a session of the application."""
    if not connection.is_pooled:
        await connection.reset()
