"""One engine's connection pool.

A connection is borrowed for a single statement, so the engine works with any number of connections. The pool
grows while statements have to wait, and shrinks to two connections when they do not. If the server refuses
more connections, statements take turns on the existing ones.
"""

import asyncio
import logging
from collections import Counter, deque
from typing import Any

from ...concurrency.background import cancel_and_wait
from ...errors import CoterieError, Outcome, Unavailable
from ..common.shared import engine_closed, fail
from .config import PostgresConfig
from .connection import ConnectionCheck, connect

IDLE_CONNECTIONS = 2
MAX_CONNECTIONS = 8
_GROW_DELAY_S = 0.025
"""How long statements wait before the pool opens an extra connection, so a short burst does not grow it."""
_PERIOD_S = 3.0
_FEW = 10
"""An extra connection is closed if it has run fewer statements than this in `_PERIOD_S`."""
_REFUSED_S = 1.0
"""The backoff after the server has refused an additional connection."""
_log = logging.getLogger("coterie.postgres")


class ConnectionPool:
    """Lends asyncpg connections, first come, first served."""

    def __init__(self, config: PostgresConfig) -> None:
        self._config = config
        self._loop = asyncio.get_running_loop()
        self._open: Counter[Any] = Counter()
        """All connections, and how often each was used in this period."""
        self._idle: list[Any] = []
        """The idle connections. The last one is lent first, so that surplus connections fall out of use."""
        self._waiting: deque[asyncio.Future[Any]] = deque()
        self._growing: asyncio.Task[None] | None = None
        self._shrinking: asyncio.TimerHandle | None = None
        self._refusal = ""
        self.listener: Any = None
        """The connection that receives notifications.

        It is lent last, because it receives none while a statement is running.
        """
        self.check: ConnectionCheck | None = None
        self._locked = ""
        self._locked_until = 0.0
        self.limit: int = MAX_CONNECTIONS
        self.closed: bool = False
        self.connects: int = 0
        """The number of connections that have been opened."""

    @property
    def locked(self) -> str:
        """A message naming the process that had locked a table when the pool last connected, or "".

        The pool reconnects after each statement that times out, so this can explain a timeout.
        """
        return self._locked if self._loop.time() < self._locked_until else ""

    async def take(self, deadline: float, *, listener: bool = False) -> Any:
        """Borrow a connection, which the caller must return with `give`.

        With `listener`, the listening connection is preferred if it is idle. Raises `Unavailable` at
        `deadline`. If the pool has no connection at all, it raises the errors of `connect`.
        """
        if self.closed:
            raise engine_closed()
        if self._loop.time() >= deadline:
            raise self._timeout_error()
        idle = self._idle
        while idle:
            connection = idle.pop(0 if listener and idle[0] is self.listener else -1)
            if not connection.is_closed():
                return connection
        waiter = self._loop.create_future()
        self._waiting.append(waiter)
        self._grow()
        try:
            await asyncio.wait([waiter], timeout=deadline - self._loop.time())
        except asyncio.CancelledError:
            if waiter.done() and not waiter.exception():
                self.give(waiter.result())
            raise
        finally:
            if not waiter.done():
                self._waiting.remove(waiter)
        if not waiter.done():
            raise self._timeout_error()
        return waiter.result()

    def give(self, connection: Any) -> None:
        """Take back a connection, which may have been closed."""
        if connection.is_closed():
            self._grow()
            return
        self._open[connection] += 1
        if self._waiting:
            self._waiting.popleft().set_result(connection)
        elif connection is self.listener:
            self._idle.insert(0, connection)
        else:
            self._idle.append(connection)

    async def connect(self, deadline: float) -> None:
        """Add a connection. Raises `Unavailable`, `PermissionDenied` or `InvalidConfiguration`."""
        try:
            connection, self._locked = await connect(self._config, deadline, self.check)
        except CoterieError:
            self._locked = ""
            raise
        self._locked_until = self._loop.time() + 2 * self._config.operation_timeout_s
        if self.closed:  # The pool was closed while connecting.
            connection.terminate()
            raise engine_closed()
        self.connects += 1
        self._refusal = ""
        self.give(connection)
        self._begin_period()

    def close(self) -> None:
        """Close all connections, including borrowed ones."""
        self.closed = True
        for pending in (self._growing, self._shrinking):
            if pending is not None:
                pending.cancel()
        self._fail_all(engine_closed())
        self.disconnect()

    def disconnect(self) -> None:
        """Close the connections that are open now, including borrowed ones."""
        for connection in self._open:
            connection.terminate()

    async def wait_closed(self) -> None:
        """Wait until the pool has stopped trying to connect."""
        await cancel_and_wait([self._growing] if self._growing else [])

    def _count(self) -> int:
        """Discard closed connections, and return the number that remain."""
        for lost in [each for each in self._open if each.is_closed()]:
            del self._open[lost]
        return len(self._open)

    def _grow(self) -> None:
        if self._waiting and (self._growing is None or self._growing.done()):
            self._growing = self._loop.create_task(self._keep_growing(), name="connecting to PostgreSQL")

    async def _keep_growing(self) -> None:
        while self._waiting and self._count() < self.limit:
            if self._count() >= IDLE_CONNECTIONS:
                await asyncio.sleep(_GROW_DELAY_S)
                if not self._waiting:
                    return
            try:
                await self.connect(self._loop.time() + self._config.operation_timeout_s)
            except Exception as error:  # noqa: BLE001 - callers wait, whatever it is
                if not self._count():
                    self._fail_all(error)
                    return
                if not self._refusal:
                    _log.warning(
                        "cannot open more than %d connections to PostgreSQL: %s", self._count(), error
                    )
                self._refusal = f"; {error}"
                await asyncio.sleep(_REFUSED_S)

    def _begin_period(self) -> None:
        if self._shrinking is not None:
            self._shrinking.cancel()
        if self._count() > IDLE_CONNECTIONS:
            self._open = Counter(dict.fromkeys(self._open, 0))
            self._shrinking = self._loop.call_later(_PERIOD_S, self._shrink)

    def _shrink(self) -> None:
        for connection in self._idle:
            if (
                connection is not self.listener
                and self._open[connection] < _FEW
                and self._count() > IDLE_CONNECTIONS
            ):
                connection.terminate()
        self._idle = [each for each in self._idle if not each.is_closed()]
        self._begin_period()

    def _fail_all(self, error: Exception) -> None:
        fail(self._waiting, error)
        self._waiting.clear()

    def _timeout_error(self) -> CoterieError:
        return Unavailable(
            f"timed out waiting for a free database connection{self._refusal}", outcome=Outcome.NOT_APPLIED
        )
