"""Group commit: operations that wait while one transaction is under way share the next one."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any, Generic, TypeVar

from ...errors import CoterieError, Outcome, Unavailable
from ...ports.entropy import Entropy
from ..common.batching import Batcher
from .config import PostgresConfig
from .connection import AlreadyApplied, PostgresConnection

__all__ = ["Answer", "Lane"]

O = TypeVar("O")  # noqa: E741 - an operation

Answer = tuple[Sequence[int], Sequence[int]]
"""A code and a number for each operation of a batch."""

_OPEN_SESSION = "INSERT INTO @.sessions (id, batch, seen) VALUES ($1, 0, now()) ON CONFLICT DO NOTHING"
_SWEEP_SESSIONS = "DELETE FROM @.sessions WHERE seen < now() - interval '1 day'"
_CLOSE_SESSION = "DELETE FROM @.sessions WHERE id = $1"
_RECALL = "SELECT codes, numbers FROM @.sessions WHERE id = $1 AND batch = $2"
_CLOSE_S = 2.0
_SESSION_S = 3600.0
"""After how long without a batch a new session is opened. Nodes delete sessions that are a day old."""


class Lane(Generic[O]):
    """Sends batches of operations, one after the other. Each is applied exactly once.

    `pack` returns the statement for a batch, and its values after the session and the batch's number.
    `unpack` returns the result of each operation from the answer.
    """

    def __init__(
        self,
        connection: PostgresConnection,
        config: PostgresConfig,
        entropy: Entropy,
        *,
        pack: Callable[[Sequence[O]], tuple[str, tuple[Any, ...]]],
        unpack: Callable[[Sequence[O], Answer], Sequence[int | Exception]],
    ) -> None:
        self._connection = connection
        self._config = config
        self._entropy = entropy
        self._loop = asyncio.get_running_loop()
        self._pack = pack
        self._unpack = unpack
        self._batcher: Batcher[O, int] = Batcher(self._send, config, max_batch=config.max_batch)
        self._session = ""
        self._number = 0
        self._used = 0.0
        self.batches: int = 0
        """How many transactions were sent."""

    def ask(self, operation: O, size: int = 0) -> asyncio.Future[int]:
        """Return the future of the operation's result. `size` is how many bytes of values it has."""
        return self._batcher.ask(operation, size / self._config.max_batch_bytes)

    @property
    def queued(self) -> int:
        """How many operations wait to be sent."""
        return self._batcher.waiting

    async def _send(self, operations: list[O], deadline: float) -> Sequence[int | Exception]:
        # If this fails with an unknown outcome the batch may still be under way. The next batch has a greater
        # number in the same session, which keeps this one from being applied after it.
        answer = await self._answer(*self._pack(operations), deadline)
        self.batches += 1
        return self._unpack(operations, answer)

    async def _answer(self, statement: str, values: tuple[Any, ...], deadline: float) -> Answer:
        now = self._loop.time()
        if not self._session or now - self._used > _SESSION_S:
            await self._open_session(deadline)
        self._used = now
        self._number += 1
        key = (self._session, self._number)
        try:
            rows = await self._connection.fetch_now(statement, (*key, *values), deadline)
        except AlreadyApplied:
            rows = await self._recall(key, deadline)
        [[codes, numbers]] = rows
        return codes or (), numbers or ()

    async def _recall(self, key: tuple[str, int], deadline: float) -> list[Any]:
        """Read the answer that the server recorded when it applied the batch."""
        trouble: CoterieError | None = None
        try:
            rows = await self._connection.fetch_now(_RECALL.replace("@", self._config.schema), key, deadline)
        except CoterieError as error:
            rows, trouble = [], error
        if not rows:
            self._session = ""
            raise Unavailable(
                f"{self._config.server_name} lost the answer to a batch that it may have applied",
                hint="was a standby promoted, or the session deleted?",
                outcome=Outcome.UNKNOWN,
            ) from trouble
        return rows

    async def _open_session(self, deadline: float) -> None:
        session, schema = self._entropy.identifier(), self._config.schema
        try:
            await self._connection.fetch_now(_OPEN_SESSION.replace("@", schema), (session,), deadline)
            await self._connection.fetch_now(_SWEEP_SESSIONS.replace("@", schema), (), deadline)
        except CoterieError as error:
            error.outcome = Outcome.NOT_APPLIED  # No operation was sent yet.
            raise
        self._session, self._number = session, 0

    async def close(self) -> None:
        """Let operations end within two seconds. The caller closes the connection."""
        if not await self._batcher.drain(_CLOSE_S):
            self._connection.close()  # Ends what is under way, with its true outcome.
            await self._batcher.drain(_CLOSE_S)
        elif self._session:
            session, self._session = self._session, ""
            statement = _CLOSE_SESSION.replace("@", self._config.schema)
            with suppress(CoterieError):  # Another node deletes it in a day.
                await self._connection.fetch_now(statement, (session,), self._loop.time() + _CLOSE_S)
