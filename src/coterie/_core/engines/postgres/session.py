"""`PostgresSession`: gives batches the numbers by which each is applied once, and its answer is found again.

A batch inserts its answer under its number, so the same batch cannot be applied again. That needs the row of
its session. Deleting this row waits for a batch that is being committed, and makes the server refuse any that
comes later; then the answers can go. No row is ever updated: during a backup the server keeps all versions of
a row, and each commit would read them all.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any

from ...errors import CoterieError, Outcome
from ...ports.entropy import Entropy

__all__ = ["RECALL", "PostgresSession", "Query"]

Query = Callable[..., Awaitable[list[Any]]]
"""Takes a statement, in which `@` stands for the schema, and its values. Returns the rows."""

RECALL = "SELECT codes, numbers FROM @.answers WHERE session = $1 AND batch = $2"
"""Finds the answer of a batch that was applied."""
# The server makes the id, so that this statement cannot bring a deleted session back if it comes late. While
# a standby is away, the lock keeps more than one attempt from waiting for it.
_OPEN = """
INSERT INTO @.sessions SELECT gen_random_uuid(), now()
FROM pg_advisory_xact_lock(@.lock_id('session', $2)), @.end_session($1) RETURNING id
"""
_CLOSE = "SELECT @.end_session($1)"
_MAX_BATCHES = 500
_MAX_AGE_S = 3600.0
"""For how long a session is used. Nodes delete those that are a day old."""


class PostgresSession:
    """For one batch at a time. It is opened when it is first used, and replaced from time to time."""

    def __init__(self, entropy: Entropy) -> None:
        self._name = entropy.identifier()
        self._time = asyncio.get_running_loop().time
        self._id = ""
        self._batches = 0
        self._until = 0.0

    async def next_batch(self, query: Query) -> tuple[str, int]:
        """Return the id of the session and the number for a batch."""
        if self._batches >= _MAX_BATCHES or self._time() >= self._until:
            try:
                [[self._id]] = await query(_OPEN, self._id, self._name)
            except CoterieError as error:
                error.outcome = Outcome.NOT_APPLIED  # The batch was not sent yet.
                raise
            self._batches, self._until = 0, self._time() + _MAX_AGE_S
        self._batches += 1
        return self._id, self._batches

    def doubt(self) -> None:
        """Note that the last batch may still be under way. It will not be applied after the next one."""
        self._until = 0.0

    async def close(self, query: Query) -> None:
        """Delete the session with its answers."""
        id_, self._id = self._id, ""
        if id_:
            with suppress(CoterieError):  # Another node deletes it in a day.
                await query(_CLOSE, id_)
