"""Runs statements on the connections of a pool, again if that is safe, and knows their outcomes."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import asyncpg

from ...errors import CoterieError, Outcome, Unavailable
from ...ports.background import ignore_error, wait_at_most
from ...ports.entropy import Entropy
from .config import PostgresConfig
from .connection import STUCK_S, error_of, tag_of, text_of
from .pool import ConnectionPool

__all__ = ["QUERIES_AT_ONCE", "AlreadyApplied", "PostgresDatabase"]

QUERIES_AT_ONCE = 3
"""How many queries run at a time. The other connections are left to commits, which renew leases."""
_BACK_OFF_S = (0.02, 1.0)
_CLOSE_S = 2.0

# SQLSTATEs, by what they mean for the statement that failed.
_RETRY = {"40001", "40P01", "55P03", "57014"}
"""Serialization, deadlock, lock, cancelled: the statement was rolled back, and may succeed if repeated."""
_ENDED = ("57P", "08")
"""The server ends the connection, perhaps while a commit waits for standbys: the outcome is unknown."""
_READ_ONLY = "25006"
"""A standby, or a primary that became one: another host may take writes."""
_REPEATED = "CT001"
"""Raised by the engine's own functions: the batch was applied before."""


class AlreadyApplied(Exception):
    """A batch was sent again though it had been applied."""


class PostgresDatabase:
    """A database as one engine sees it. It connects when it is first used."""

    def __init__(self, config: PostgresConfig, entropy: Entropy) -> None:
        self.config: PostgresConfig = config
        self.pool: ConnectionPool = ConnectionPool(config)
        self.listen: Callable[[Any], Awaitable[None]] | None = None
        """Called with a connection before it becomes the listener."""
        self._entropy = entropy
        self._loop = asyncio.get_running_loop()
        self._tag = tag_of(config)
        self._resting: dict[str, float] = {}
        """For each statement that has timed out, when it may be sent again."""
        self._queries = asyncio.Semaphore(QUERIES_AT_ONCE)
        self._listeners_turn = asyncio.Semaphore()
        self._pending = 0
        self._ended = asyncio.Event()

    async def query(
        self, statement: str, *values: Any, idempotent: bool = True, listener: bool = False
    ) -> list[Any]:
        """Do as `fetch` does with a statement in which `@` stands for the schema."""
        statement = statement.replace("@", self.config.schema)
        return await self.fetch(statement, *values, idempotent=idempotent, listener=listener)

    async def fetch(
        self, statement: str, *values: Any, idempotent: bool = True, listener: bool = False
    ) -> list[Any]:
        """Return the rows of `statement`, which is tried until the timeout.

        If it is not `idempotent` it is not repeated once its outcome is unknown. Statements for the
        `listener` run one after the other, and only once a connection listens. Raises `Unavailable` with the
        true outcome, and `AlreadyApplied`.
        """
        deadline = self._loop.time() + self.config.operation_timeout_s
        # In its own task, which continues when the caller is cancelled. asyncpg would otherwise cancel the
        # statement on the server, and keep the connection busy with that.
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
        values: tuple[Any, ...],
        deadline: float,
        idempotent: bool = True,
        listener: bool = False,
    ) -> list[Any]:
        """Do as `fetch` until `deadline`, in the loop's time, for a caller that is never cancelled."""
        self._pending += 1
        try:
            async with self._listeners_turn if listener else self._queries:
                return await self.fetch_now(statement, values, deadline, idempotent, listener)
        finally:
            self._pending -= 1
            if self.pool.closed and not self._pending:
                self._ended.set()

    async def fetch_now(
        self,
        statement: str,
        values: tuple[Any, ...],
        deadline: float,
        idempotent: bool = True,
        listener: bool = False,
    ) -> list[Any]:
        """Do as `fetch_in_turn` ahead of waiting queries, for a caller that runs one statement at a time."""
        outcome = Outcome.NOT_APPLIED
        pause_s = _BACK_OFF_S[0]
        if statement in self._resting:
            await asyncio.sleep(min(self._resting[statement], deadline) - self._loop.time())
        while True:
            try:
                connection = await self.pool.take(deadline, listener=listener)
                return await self._fetch(connection, statement, values, deadline, listener)
            except CoterieError as error:  # It has got no connection.
                trouble: Exception = error
                if not isinstance(error, Unavailable) or self.pool.closed:
                    error.outcome = outcome
                    raise
            except asyncpg.PostgresError as error:
                trouble, state = error, error.sqlstate or ""
                if state == _REPEATED:
                    raise AlreadyApplied from None
                if state.startswith(_ENDED):
                    outcome = Outcome.UNKNOWN
                elif state not in _RETRY and state != _READ_ONLY:
                    raise error_of(error, self.config, outcome) from error
            except (OSError, asyncpg.InterfaceError, asyncpg.InternalClientError) as error:
                trouble, outcome = error, Outcome.UNKNOWN
            pause_s = min(pause_s * (1.5 + self._entropy.random()), _BACK_OFF_S[1])
            gone = outcome is Outcome.UNKNOWN and not idempotent
            if self.pool.closed or gone or self._loop.time() + pause_s >= deadline:
                raise Unavailable(
                    f"{self.config.server_name} does not answer: {self.pool.locked or text_of(trouble)}",
                    hint="is it running, and can this machine reach it?",
                    outcome=outcome,
                ) from trouble
            await asyncio.sleep(pause_s)

    async def _fetch(
        self, connection: Any, statement: str, values: tuple[Any, ...], deadline: float, listener: bool
    ) -> list[Any]:
        """Try once, and give the connection back; closed, if it is of no more use."""
        pool = self.pool
        timer = self._loop.call_at(deadline, self._give_up, connection, statement, self._loop.time())
        try:
            if listener and self.listen and (pool.listener is None or pool.listener.is_closed()):
                await self.listen(connection)
                pool.listener = connection
            rows: list[Any] = await connection.fetch(self._tag + statement, *values)
            return rows
        except AttributeError as error:
            # asyncpg raises it when the connection is closed between two steps of a query.
            if not connection.is_closed():
                raise
            raise asyncpg.InterfaceError("the connection was closed") from error
        except asyncpg.PostgresError as error:
            if (error.sqlstate or "").startswith((*_ENDED, _READ_ONLY)):
                connection.terminate()
            raise
        except (OSError, asyncpg.InterfaceError, asyncpg.InternalClientError):
            connection.terminate()
            raise
        finally:
            timer.cancel()
            pool.give(connection)

    def _give_up(self, connection: Any, statement: str, sent: float) -> None:
        # Statements that were queued come with little time left. Each would leave a backend that is too
        # young to be cancelled.
        self._resting[statement] = until = sent + min(STUCK_S, self.config.operation_timeout_s / 2)
        self._loop.call_at(until, self._resting.pop, statement, None)
        connection.terminate()

    async def execute(self, script: str, deadline: float) -> None:
        """Run a script of several statements, once."""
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
        """Close all connections. Statements end with `Unavailable`, even those whose callers have left."""
        self.pool.close()
        await self.pool.wait_closed()
        if self._pending:
            await wait_at_most(self._ended, _CLOSE_S)
        # asyncio ends closed connections in the next turn of the loop.
        await asyncio.sleep(0)
