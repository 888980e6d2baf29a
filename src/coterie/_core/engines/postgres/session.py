"""Numbers batches within a session, so that each is applied once and its response can be recovered.

A batch inserts its response under its number, so the same batch cannot be applied again. The insert requires
the session's row. Deleting that row waits for any batch that is being committed, and makes the server reject
later ones. After that, the responses can safely be deleted. No row is ever updated, because during a backup
the server retains all versions of a row, and each commit would have to read them all.

A session's id ends with the OID of the table that it was opened in. A restore creates that table again, so
the server then rejects the session, even if the dump contains it.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any

from ...errors import CoterieError, Outcome
from ...ports.entropy import Entropy
from .database import PostgresDatabase

Query = Callable[..., Awaitable[list[Any]]]
"""A function that runs a statement with parameters in the engine's schema, and returns the rows."""

RECALL = "SELECT codes, numbers FROM coterie.answers WHERE session = $1 AND batch = $2"
"""Reads the recorded response of a batch that was applied."""
# The server generates the id, so that a delayed copy of this statement cannot bring a deleted session back.
# While a standby is down, the lock ensures that only one attempt waits for it.
_OPEN = """
INSERT INTO coterie.sessions SELECT gen_random_uuid() || '/' || 'coterie.sessions'::regclass::oid, now()
FROM pg_advisory_xact_lock(coterie.lock_id('session', $2)), coterie.end_session($1)
RETURNING id, 'coterie.kv'::regclass::oid
"""
_CLOSE = "SELECT coterie.end_session($1)"
_MAX_BATCHES = 500
_MAX_AGE_S = 3600.0
"""How long a session is used before it is replaced. Nodes delete sessions that are a day old."""


class PostgresSession:
    """A session for one batch at a time. It is opened on first use, and replaced periodically."""

    def __init__(self, database: PostgresDatabase, entropy: Entropy) -> None:
        self._database = database
        self._name = entropy.identifier()
        self._time = asyncio.get_running_loop().time
        self._id = ""
        self._batches = 0
        self._until = 0.0

    async def next_batch(self, query: Query) -> tuple[str, int]:
        """Return the session id and the number for the next batch."""
        if self._batches >= _MAX_BATCHES or self._time() >= self._until:
            try:
                [[self._id, tables_oid]] = await query(_OPEN, self._id, self._name)
                await self._database.check_tables(tables_oid)
            except CoterieError as error:
                error.outcome = Outcome.NOT_APPLIED  # The batch was not sent yet.
                raise
            self._batches = 0
            self._until = self._time() + _MAX_AGE_S
        self._batches += 1
        return self._id, self._batches

    def doubt(self) -> None:
        """Record that the last batch may still be in flight.

        The next batch then replaces the session, so that the last batch cannot be applied after it.
        """
        self._until = 0.0

    async def close(self, query: Query) -> None:
        """Delete the session and its recorded responses."""
        id_, self._id = self._id, ""
        if id_:
            with suppress(CoterieError):  # If this fails, another node deletes the session a day later.
                await query(_CLOSE, id_)
