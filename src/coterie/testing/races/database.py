"""Executes the SQL of forked racing calls on the test's own connection, and rolls all of it back.

A fork cannot use the test's connection itself. That would corrupt the state of TLS or a SQLite file, and a
fork that is killed would leave half a response on the socket. Another connection would not see the test's
uncommitted fixtures.
"""

from collections.abc import Callable, Generator, Sequence
from contextlib import ExitStack, closing, contextmanager
from typing import Any, NamedTuple

from .outcomes import NotTried

_COMMITTED = "coterie_committed"
"""The name of the savepoint that marks the latest emulated commit."""
_SEQUENCES = """
SELECT format('SELECT %s, last_value, is_called FROM %s', seqrelid, seqrelid::regclass) FROM pg_sequence
WHERE has_sequence_privilege(seqrelid, 'UPDATE')
"""


class Result(NamedTuple):
    """The rows and the cursor attributes that an SQL statement has produced."""

    description: Sequence[tuple[str, object]] = ()
    """The name and the type code of each column."""
    rows: Sequence[Sequence[Any]] = ()
    rowcount: int = -1
    lastrowid: int | None = None

    @property
    def affected(self) -> int:
        """How many rows a write has affected. At least 1 if the driver cannot tell."""
        return max(abs(self.rowcount), len(self.rows))


def execute_on(new_cursor: Callable[[], Any], sql: str, parameters: object = None) -> Result:
    """Execute a statement on a DB-API cursor. Raises the driver's errors."""
    with closing(new_cursor()) as cursor:
        if parameters is None:
            cursor.execute(sql)
        else:
            cursor.execute(sql, parameters)
        description = [(column[0], column[1]) for column in cursor.description or ()]
        rows = [tuple(row) for row in cursor.fetchall()] if description else []
        return Result(description, rows, cursor.rowcount, getattr(cursor, "lastrowid", None))


def check_vendor(vendor: str) -> None:
    """Raise `NotTried` unless the model of locks covers this kind of database."""
    if vendor not in {"postgresql", "sqlite"}:
        raise NotTried(f"it uses {vendor}, and not PostgreSQL or SQLite")


class BorrowedConnection(NamedTuple):
    """A connection that sees the test's data, and on which a savepoint can be created."""

    vendor: str
    execute: Callable[[str, object], Result]
    check_constraints: Callable[[], None] | None = None
    """On SQLite, raises the ORM's error if a deferred foreign key is violated."""


class TrialDatabase:
    """Executes the racing calls' SQL in one transaction, and emulates their commits with a savepoint.

    Closing `stack` undoes everything.
    """

    def __init__(self, connection: BorrowedConnection, stack: ExitStack, timeout_s: float) -> None:
        self._connection = connection
        self._is_postgres = connection.vendor == "postgresql"
        self._may_hold_session_locks = False
        if self._is_postgres:
            stack.enter_context(self._restoring_sequences())
            stack.callback(self._release_session_locks)
        stack.enter_context(self._undone("coterie_trial"))
        if self._is_postgres:
            self.execute(f"SET LOCAL statement_timeout = {timeout_s * 1000:.0f}")
        self.execute(f"SAVEPOINT {_COMMITTED}")

    def execute(self, sql: str, parameters: object = None) -> Result:
        """Execute a statement. Raises the driver's errors."""
        self._may_hold_session_locks |= "_advisory_lock" in sql.lower()
        return self._connection.execute(sql, parameters)

    def commit(self, has_written: bool) -> None:
        """Emulate a commit: check the deferred constraints, and move the savepoint forward."""
        if has_written and self._is_postgres:
            with self._undone("coterie_check"):  # Each constraint gets its own timing back.
                self.execute("SET CONSTRAINTS ALL IMMEDIATE")
        elif has_written and self._connection.check_constraints is not None:
            self._connection.check_constraints()
        self.execute(f"RELEASE SAVEPOINT {_COMMITTED}")
        self.execute(f"SAVEPOINT {_COMMITTED}")

    def rollback(self) -> None:
        """Undo everything since the last `commit`."""
        self.execute(f"ROLLBACK TO SAVEPOINT {_COMMITTED}")

    @contextmanager
    def _undone(self, savepoint: str) -> Generator[None]:
        self.execute(f"SAVEPOINT {savepoint}")
        try:
            yield
        finally:
            self.execute(f"ROLLBACK TO SAVEPOINT {savepoint}")
            self.execute(f"RELEASE SAVEPOINT {savepoint}")

    def _release_session_locks(self) -> None:
        if self._may_hold_session_locks:  # They outlast a rollback, and the trial may have been cut short.
            self.execute("SELECT pg_advisory_unlock_all()")

    @contextmanager
    def _restoring_sequences(self) -> Generator[None]:
        """Restore PostgreSQL's sequences on exit. A rollback does not, and some tests expect certain ids."""
        query = " UNION ALL ".join(row[0] for row in self.execute(_SEQUENCES).rows)
        if not query:
            yield
            return
        before = set(self.execute(query).rows)
        try:
            yield
        finally:
            for sequence, value, is_called in before.difference(self.execute(query).rows):
                self.execute(f"SELECT setval({sequence}::oid, {value}, {is_called})")
