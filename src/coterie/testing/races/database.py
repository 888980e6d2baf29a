"""Executes the SQL of forked racing calls on the test's own connection, and rolls all of it back.

A fork cannot use the test's connection itself. That would corrupt the state of TLS or a SQLite file, and a
fork that is killed would leave half a response on the socket. Another connection would not see the test's
uncommitted fixtures.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Generator, Sequence
from contextlib import ExitStack, closing, contextmanager
from typing import NamedTuple
from unittest.mock import patch

from django.db import DEFAULT_DB_ALIAS, connections
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.transaction import atomic

from .outcomes import NotTried

__all__ = ["Result", "TrialDatabase", "has_database", "rolled_back"]

_COMMITTED = "coterie_committed"
"""The name of the savepoint that marks the latest emulated commit."""
_SEQUENCES = """
SELECT format('SELECT %s, last_value, is_called FROM %s', seqrelid, seqrelid::regclass) FROM pg_sequence
WHERE has_sequence_privilege(seqrelid, 'UPDATE')
"""


class Result(NamedTuple):
    """The rows and the cursor attributes that an SQL statement has produced."""

    columns: Sequence[str] = ()
    rows: Sequence[Sequence[object]] = ()
    rowcount: int = -1
    lastrowid: int | None = None


def has_database() -> bool:
    """Return whether the current test may use the default database now."""
    try:
        connection = connections[DEFAULT_DB_ALIAS]
        connection.cursor().close()
    except Exception:  # noqa: BLE001 - each test runner forbids it with an error of its own
        return False
    return not connection.needs_rollback


class TrialDatabase:
    """Executes the racing calls' SQL in one transaction, and emulates their commits with a savepoint."""

    def __init__(self, connection: BaseDatabaseWrapper) -> None:
        self._connection = connection

    def execute(self, sql: str, parameters: object = None) -> Result:
        """Execute a statement. Raises the driver's errors."""
        with closing(self._connection.create_cursor()) as cursor:
            cursor.execute(sql, parameters)
            columns = [column[0] for column in cursor.description or ()]
            rows = []
            if columns:
                rows = cursor.fetchall()
            return Result(columns, rows, cursor.rowcount, getattr(cursor, "lastrowid", None))

    def commit(self, tables: list[str]) -> None:
        """Emulate a commit: check the deferred constraints of `tables`, and move the savepoint forward."""
        if tables:
            self._connection.check_constraints(tables)
        self.execute(f"RELEASE SAVEPOINT {_COMMITTED}")
        self.execute(f"SAVEPOINT {_COMMITTED}")

    def rollback(self) -> None:
        """Undo everything since the last `commit`."""
        self.execute(f"ROLLBACK TO SAVEPOINT {_COMMITTED}")


@contextmanager
def rolled_back(timeout_s: float) -> Generator[TrialDatabase, None, None]:
    """Yield the test's database in a transaction that is rolled back when the block ends."""
    connection = connections[DEFAULT_DB_ALIAS]
    if connection.vendor not in {"postgresql", "sqlite"}:
        raise NotTried(f"it uses {connection.display_name}, and not PostgreSQL or SQLite")
    database = TrialDatabase(connection)
    with ExitStack() as stack:
        # `assertNumQueries` must not count the trial's statements.
        stack.enter_context(patch.multiple(connection, queries_log=deque(maxlen=1), execute_wrappers=[]))
        if connection.vendor == "postgresql":
            stack.enter_context(_restoring_sequences(database))
        stack.enter_context(atomic())
        stack.callback(connection.set_rollback, True)
        if connection.vendor == "postgresql":
            database.execute(f"SET LOCAL statement_timeout = {timeout_s * 1000:.0f}")
        database.execute(f"SAVEPOINT {_COMMITTED}")
        yield database


@contextmanager
def _restoring_sequences(database: TrialDatabase) -> Generator[None, None, None]:
    """Restore PostgreSQL's sequences on exit. A rollback does not, and some tests expect certain ids."""
    query = " UNION ALL ".join(str(row[0]) for row in database.execute(_SEQUENCES).rows)
    if not query:
        yield
        return
    before = set(database.execute(query).rows)
    try:
        yield
    finally:
        for row in before.difference(database.execute(query).rows):
            database.execute("SELECT setval(%s::oid, %s, %s)", row)
