"""Runs a Store commit inside a transaction that the application began in the engine's own database.

The commit is the last thing in that transaction. A single message to the server takes its locks, applies it
and commits. So the locks are never held while application code runs or while a node is paused. And because a
holder of these locks never waits for one of the application's rows, they cannot deadlock with the
application's row locks.
"""

import asyncio
from typing import Any

import asyncpg

from ...concurrency.background import ignore_error
from ...errors import CoterieError, Outcome, Unavailable
from ...ports.entropy import Entropy
from .connection import error_of
from .database import PostgresDatabase
from .operations import DescribeRun, Operation, pack, unpack
from .participant import PostgresBranch
from .scripts import in_schema
from .session import RECALL, PostgresSession

# The branch takes a random advisory lock, and the engine checks whether it sees that lock. Only connections
# to the same database on the same running server share advisory locks. A copy or a standby does not.
_MARK = """
SELECT pg_advisory_xact_lock(hashtextextended($1, 0)), current_setting('transaction_isolation'), current_user,
  (SELECT has_schema_privilege(relnamespace, 'USAGE') AND has_table_privilege(oid, 'UPDATE')
    FROM pg_class WHERE relname = 'kv' AND relnamespace = to_regnamespace($2))
"""
_IS_MARKED = "SELECT NOT pg_try_advisory_xact_lock(hashtextextended($1, 0))"
# A message with several statements cannot have parameters. So the parameters are bound to a cursor, which
# does not run its query until `MOVE`.
_DECLARE = """DECLARE coterie_commit NO SCROLL CURSOR FOR
SELECT coterie.apply_within($1, $2, $3, $4, $5, $6, $7, $8, $9, $10, $11, $12, $13, $14, $15, $16)"""
_COMMIT = "MOVE coterie_commit; COMMIT"
_REFUSED = "CT003"
# Settles an unknown outcome by claiming the batch's number. This waits for a batch that is being committed. A
# batch that has not got that far will find its number taken, and fail.
_SETTLE = """
INSERT INTO coterie.answers AS a SELECT id, $2 FROM coterie.sessions WHERE id = $1
ON CONFLICT (session, batch) DO UPDATE SET numbers = a.numbers RETURNING numbers
"""


class Hosting:
    """Runs commits inside branches, which are the application's own SQL transactions.

    Each commit is a numbered batch in a session, as in `BatchLane`, but it cannot be resent.
    """

    def __init__(self, database: PostgresDatabase, entropy: Entropy) -> None:
        self._database = database
        self._entropy = entropy
        self._idle_sessions: list[PostgresSession] = []

    async def hosts(self, branch: PostgresBranch) -> bool:
        """Return whether a commit can run inside `branch`. See `Host`.

        If the branch is in this database but still needs a two-phase commit, `branch.remedy` is set to say
        how to avoid that.
        """
        mark = self._entropy.identifier()
        schema = self._database.config.schema
        with branch.meanings():
            _, isolation, user, may_write = await branch.connection.fetchrow(_MARK, mark, schema)
        if may_write is None or not (await self._database.query(_IS_MARKED, mark))[0][0]:
            return False
        if isolation != "read committed":  # The checks would see an old snapshot.
            branch.remedy = f"use the isolation level READ COMMITTED, not {isolation.upper()}"
        elif not may_write:
            branch.remedy = f"let {user} write in the schema {schema}: GRANT the engine's user TO {user}"
        return not branch.remedy

    async def commit(self, branch: PostgresBranch, operation: Operation, describe: DescribeRun | None) -> int:
        """Commit `operation` together with `branch`, and return the revision.

        If the operation is rejected, the branch is left unchanged.
        """
        idle = self._idle_sessions
        session = idle.pop() if idle else PostgresSession(self._database, self._entropy)
        key = await session.next_batch(self._database.query)
        config = self._database.config
        trouble: Exception | None = None
        timer = asyncio.get_running_loop().call_later(config.operation_timeout_s, branch.terminate)
        try:
            refusal = await self._send(branch.connection, key, operation, describe)
        except Exception as error:  # noqa: BLE001 - whatever it is, the session says what has happened
            refusal = None
            trouble = error
        finally:
            timer.cancel()
        revision = None
        if not refusal:
            revision = await self._revision(_SETTLE if trouble else RECALL, key)
        self._idle_sessions.append(session)
        if revision is not None:
            return revision
        if isinstance(trouble, asyncpg.PostgresError):
            raise error_of(trouble, config, Outcome.NOT_APPLIED) from trouble
        raise refusal or Unavailable(
            f"{config.server_name} did not commit the transaction: {trouble}", outcome=Outcome.NOT_APPLIED
        )

    async def _send(
        self, connection: Any, key: tuple[str, int], operation: Operation, describe: DescribeRun | None
    ) -> Exception | None:
        """Apply the operation and commit. Return None on success, or the error that rejects it."""
        await connection.execute("SAVEPOINT coterie")
        declare = in_schema(_DECLARE, self._database.config.schema)
        await connection.execute(declare, *key, *pack(True, [operation], describe))
        # Shield the commit: if a cancellation reached the server, it would commit without waiting for
        # standbys.
        committing = asyncio.create_task(connection.execute(_COMMIT))
        committing.add_done_callback(ignore_error)
        try:
            await asyncio.shield(committing)
        except asyncpg.PostgresError as error:
            if error.sqlstate != _REFUSED:
                raise
            await connection.execute("ROLLBACK TO coterie")
            code, found = map(int, error.detail.split())
            [refusal] = unpack([operation], ([code], [found]))
            assert isinstance(refusal, Exception)  # noqa: S101 - its code is not 0
            return refusal
        return None

    async def _revision(self, statement: str, key: tuple[str, int]) -> int | None:
        """Return the revision of a batch; None if it was not applied, and never will be."""
        try:
            rows = await self._database.query(statement, *key)
        except CoterieError as error:
            error.outcome = Outcome.UNKNOWN
            raise
        if not rows:
            raise Unavailable(
                f"{self._database.config.server_name} has lost a commit",
                hint="check whether a standby was promoted",
            )
        numbers: list[int] | None = rows[0]["numbers"]
        return numbers[0] if numbers else None
