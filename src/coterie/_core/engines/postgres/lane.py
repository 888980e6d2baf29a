"""Group commit: operations that arrive while a transaction is in flight share the next one."""

import asyncio
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from ...errors import CoterieError, Outcome, Unavailable
from ...ports.entropy import Entropy
from ..common.batching import Batcher
from .database import AlreadyApplied, PostgresDatabase
from .scripts import in_schema
from .session import RECALL, PostgresSession

BatchResponse = Sequence[Any]
"""The response row of a batch. Its first two columns hold a code and a number for each operation.

The server records only these two columns, so any others are missing if the original response was lost.
"""

_CLOSE_S = 2.0


class BatchLane[O]:
    """Sends batches of operations, one at a time, and applies each batch exactly once.

    `pack` returns the statement for a batch and its parameters, except for the first two, which are the
    session and the batch number. `unpack` extracts the result of each operation from the response.
    """

    def __init__(
        self,
        database: PostgresDatabase,
        entropy: Entropy,
        *,
        pack: Callable[[Sequence[O]], tuple[str, tuple[object, ...]]],
        unpack: Callable[[Sequence[O], BatchResponse], Sequence[int | Exception]],
    ) -> None:
        self._database = database
        self._config = config = database.config
        self._loop = asyncio.get_running_loop()
        self._pack = pack
        self._unpack = unpack
        self._batcher: Batcher[O, int] = Batcher(self._send, config, max_batch=config.max_batch)
        self._session = PostgresSession(database, entropy)
        self.batches: int = 0
        """How many transactions were sent."""

    def ask(self, operation: O, size: int = 0, locks: int = 0) -> asyncio.Future[int]:
        """Queue `operation` and return a future for its result. It writes `size` bytes, and takes `locks`."""
        weight = max(size / self._config.max_batch_bytes, locks / self._database.max_locks)
        return self._batcher.ask(operation, weight)

    @property
    def queued(self) -> int:
        """How many operations wait to be sent."""
        return self._batcher.waiting

    async def _send(self, operations: list[O], deadline: float) -> Sequence[int | Exception]:
        statement, values = self._pack(operations)
        key = await self._session.next_batch(partial(self._query, deadline))
        try:
            try:
                [response] = await self._database.fetch_now(statement, (*key, *values), deadline)
            except AlreadyApplied:
                [response] = await self._read_recorded_response(key, deadline)
        except CoterieError as error:
            if error.outcome is Outcome.UNKNOWN:
                self._session.doubt()
            raise
        self.batches += 1
        return self._unpack(operations, response)

    async def _read_recorded_response(self, key: tuple[str, int], deadline: float) -> list[Any]:
        """Read the response that the server recorded when it applied the batch."""
        trouble: CoterieError | None = None
        try:
            rows = await self._query(deadline, RECALL, *key)
        except CoterieError as error:
            rows = []
            trouble = error
        if not rows:
            raise Unavailable(
                f"{self._config.server_name} lost the result of a batch that it may have applied",
                hint="check whether a standby was promoted, or the session was deleted",
                outcome=Outcome.UNKNOWN,
            ) from trouble
        return rows

    async def _query(self, deadline: float, statement: str, *values: object) -> list[Any]:
        return await self._database.fetch_now(in_schema(statement, self._config.schema), values, deadline)

    async def close(self) -> None:
        """Give pending operations two seconds to finish, then fail them. The caller closes the database."""
        if not await self._batcher.drain(_CLOSE_S):
            self._database.pool.close()  # Fails the batch in flight with an accurate outcome.
            await self._batcher.drain(_CLOSE_S)
        else:
            await self._session.close(partial(self._query, self._loop.time() + _CLOSE_S))
