"""The `Rows` port on Cassandra. Each key is a partition, and a row's number is its write timestamp."""

import asyncio
import logging
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any

from cassandra import AuthenticationFailed, ConsistencyLevel, ReadFailure, RequestValidationException
from cassandra.cluster import NoHostAvailable
from cassandra.query import BatchStatement, BatchType, Statement

from coterie._core.concurrency.threads import run_in_own_thread
from coterie._core.telemetry.repeats import LogRateLimiter
from coterie.engines.api import Row
from coterie.errors import CoterieError, InvalidConfiguration, Outcome, TooLarge, Unavailable

from .config import CassandraConfig
from .session import CassandraSession, open_session

_log = logging.getLogger("coterie.cassandra")

_MAX_IN_FLIGHT = 512
_RETRY_S = 1.0
"""The minimum time between connection attempts, because the driver logs each failure at length."""
_TOO_MANY_TOMBSTONES = 1
"""The failure code with which a replica aborts a read that has scanned too many tombstones."""
_TOMBSTONE_HINT = (
    "Cassandra keeps a tombstone for each removal for gc_grace_seconds, 10 days by default. Continue under "
    "a new key, and use a topic or a task for a queue"
)


class CassandraRows:
    """Reads and writes the rows of large maps in Cassandra.

    The driver runs on its own threads. It chooses a member for each request, and retries on the next one.
    """

    def __init__(self, url: str) -> None:
        self._config = CassandraConfig.from_url(url)
        self._config.tls_context()
        self.place: str = f"the keyspace {self._config.keyspace} of Cassandra"
        self._opening: asyncio.Future[CassandraSession] | None = None
        self._opened_at = 0.0
        self._is_closed = False
        self._in_flight = asyncio.Semaphore(_MAX_IN_FLIGHT)
        self._repeats = LogRateLimiter()

    async def read(self, key: str, *, quorum: bool) -> list[Row]:
        session = await self._session()
        rows = await self._execute(session, session.select.bind((key,)), key, quorum, Outcome.NOT_APPLIED)
        return [(path, writer, number, content or b"") for path, writer, number, content in rows or ()]

    async def write(self, key: str, added: Sequence[Row], removed: Sequence[Row], *, quorum: bool) -> None:
        session = await self._session()
        replaced = {row[:2] for row in added}
        statements = [session.insert.bind((key, *row, row[2])) for row in added]
        # A row that is overwritten needs no tombstone. So a counter never slows down.
        statements += [
            session.delete.bind((row[2], key, *row[:2])) for row in removed if row[:2] not in replaced
        ]
        request = statements[0]
        if len(statements) > 1:
            request = BatchStatement(BatchType.UNLOGGED)
            for statement in statements:
                request.add(statement)
        await self._execute(session, request, key, quorum, Outcome.UNKNOWN)

    async def _session(self) -> CassandraSession:
        if self._is_closed:
            raise Unavailable("the Cassandra client is closed", outcome=Outcome.NOT_APPLIED)
        has_failed = self._opening is not None and self._opening.done() and self._opening.exception()
        if self._opening is None or (has_failed and time.monotonic() > self._opened_at + _RETRY_S):
            self._opening = run_in_own_thread(open_session, self._config)
            self._opened_at = time.monotonic()
        try:
            if self._opening.done():
                return self._opening.result()
            return await asyncio.shield(self._opening)
        except Exception as error:
            raise self._translated(error, "", Outcome.NOT_APPLIED) from error

    async def _execute(
        self, session: CassandraSession, request: Statement, key: str, quorum: bool, outcome: Outcome
    ) -> Any:
        request.consistency_level = ConsistencyLevel.QUORUM if quorum else ConsistencyLevel.ONE
        request.is_idempotent = True
        loop = asyncio.get_running_loop()
        answered = loop.create_future()

        def settle(value: object, method: Callable[[Any], None]) -> None:
            with suppress(RuntimeError):  # The loop has ended.
                loop.call_soon_threadsafe(lambda: None if answered.done() else method(value))

        try:
            async with self._in_flight:
                sent = session.driver.execute_async(request)
                sent.add_callbacks(settle, settle, (answered.set_result,), None, (answered.set_exception,))
                rows = await answered
        except Exception as error:
            raise self._translated(error, key, outcome) from error
        has_many_tombstones = any("tombstone" in each for each in sent.warnings or ())
        if has_many_tombstones and self._repeats.admit(key, time.monotonic()):
            _log.warning(
                "the key %r has so many tombstones that it will soon be unreadable. %s", key, _TOMBSTONE_HINT
            )
        return rows

    def _translated(self, error: Exception, key: str, outcome: Outcome) -> CoterieError:
        causes = [error]
        if isinstance(error, NoHostAvailable) and error.errors:
            causes = list(error.errors.values())
        server = f"Cassandra at {','.join(self._config.servers)}"
        cause = causes[0]
        if isinstance(cause, ReadFailure) and _TOO_MANY_TOMBSTONES in (cause.error_code_map or {}).values():
            return TooLarge(f"the key {key!r} has too many tombstones to be read", hint=_TOMBSTONE_HINT)
        # A member that has just started may not know the schema yet. Another may have applied the request.
        is_behind = "does not exist" in str(cause) or "doesn't exist" in str(cause)
        is_refused = all(isinstance(e, (AuthenticationFailed, RequestValidationException)) for e in causes)
        if is_refused and not is_behind:
            hint = "check the URL. Its login needs SELECT and MODIFY, and CREATE until the table exists"
            return InvalidConfiguration(
                f"{server} rejected the request: {cause!s:.300}", hint=hint, outcome=outcome
            )
        return Unavailable(f"{server}: {str(cause) or type(cause).__name__:.300}", outcome=outcome)

    async def close(self) -> None:
        opening = self._opening
        self._opening = None
        self._is_closed = True
        if opening is not None:
            with suppress(Exception):  # If opening has failed, nothing is open.
                session = await opening
                await run_in_own_thread(session.driver.cluster.shutdown)
