"""The Django database connection of a racing call in a fork. It sends its SQL to the test's process.

It starts in autocommit mode, so `atomic` and `on_commit` behave as in production, even in a `TestCase`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import islice
from typing import Any, NamedTuple
from unittest.mock import patch

from django.db import DEFAULT_DB_ALIAS, connections
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.models.sql.compiler import SQLCompiler

from .channel import Channel
from .database import Result
from .statements import Statement, Verb, parse_statement

__all__ = ["TrialConnection", "redirect_connections"]


def redirect_connections(channel: Channel, before_statement: Callable[[Statement], None]) -> None:
    """Patch Django so that each new thread gets a connection that sends its SQL through `channel`."""
    originals = {each.alias: each for each in connections.all()}
    as_sql = SQLCompiler.as_sql

    def create_connection(alias: str) -> object:
        original = originals[alias]
        subclass = type("DatabaseWrapper", (TrialConnection, type(original)), {})
        return subclass(original, channel, before_statement)

    def compile_query(compiler: SQLCompiler, *args: bool, **kwargs: bool) -> object:
        compiled = as_sql(compiler, *args, **kwargs)
        if compiler.query.select_for_update and isinstance(compiler.connection, TrialConnection):
            compiler.connection.next_read_locks = True
        return compiled

    patch.object(connections, "create_connection", create_connection).start()
    patch.object(SQLCompiler, "as_sql", compile_query).start()


class TrialConnection(BaseDatabaseWrapper):
    """A mixin for Django's database backends that forwards SQL to the test's process, and tracks locks."""

    queries_logged = False

    def __init__(
        self, original: BaseDatabaseWrapper, channel: Channel, before_statement: Callable[[Statement], None]
    ) -> None:
        super().__init__(original.settings_dict, original.alias)
        self.connection: Any = original.connection  # Django asks it for versions and for quoting.
        self.autocommit: bool = True
        self.channel: Channel = channel
        self.next_read_locks: bool = False
        """Whether the next query is a `select_for_update`. On SQLite, the SQL does not show this."""
        self.changed_tables: set[str] = set()
        """The tables in which a committed statement has affected a row."""
        self._before_statement = before_statement
        self._transaction_has_locks = False
        self._session_locks = 0
        self._written: set[str] = set()
        self._savepoint_statements: list[str] = []

    @property
    def has_locks(self) -> bool:
        """Whether a second connection might have to wait for this one, or not see its writes."""
        return self._transaction_has_locks or self._session_locks > 0

    def restore_savepoints(self) -> None:
        """Create the open savepoints again. Rolling back to one must keep what another call has committed."""
        for sql in self._savepoint_statements:
            self.channel.request("execute", sql)

    def run_statement(self, sql: str, parameters: object) -> Result:
        """Execute a statement, and commit it unless a transaction is open."""
        if self.vendor == "postgresql":  # Not all of psycopg's adapters can be pickled.
            sql = self.ops.compose_sql(sql, parameters)  # type: ignore[attr-defined]
            parameters = None
        statement = self._classify(sql)
        if statement.verb is Verb.SAVEPOINT:
            self._savepoint_statements.append(sql)
        else:
            self._before_statement(statement)
        try:
            result: Result = self.channel.request("execute", sql, parameters)
            self._track_locks(statement, result)
            if self.autocommit:
                self._commit()
        except Exception:
            if self.autocommit:
                self._rollback()
            raise
        return result

    def _classify(self, sql: str) -> Statement:
        statement = parse_statement(sql)
        locks_rows = self.next_read_locks
        self.next_read_locks = False
        if statement.verb is Verb.TRANSACTION:
            self.channel.refuse(f"it {statement.verb}")
        if statement.verb in {Verb.READ, Verb.LOCK_ROWS} and self._is_isolated() and not self.has_locks:
            return Statement(Verb.LOCK, [])
        if statement.verb is Verb.READ and locks_rows:
            return Statement(Verb.LOCK_ROWS, statement.tables)
        return statement

    def _is_isolated(self) -> bool:
        """Return whether a transaction is open, and the settings ask for more than READ COMMITTED."""
        if self.autocommit:
            return False
        options = self.settings_dict["OPTIONS"]
        if self.vendor == "sqlite":
            return str(options.get("transaction_mode")).upper() in {"IMMEDIATE", "EXCLUSIVE"}
        from django.db.backends.postgresql.psycopg_any import IsolationLevel

        return options.get("isolation_level") in {IsolationLevel.REPEATABLE_READ, IsolationLevel.SERIALIZABLE}

    def _track_locks(self, statement: Statement, result: Result) -> None:
        if statement.is_write and (result.rowcount or result.rows):
            self._written.update(statement.tables)
        match statement.verb:
            case Verb.READ | Verb.SAVEPOINT:
                pass
            case Verb.LOCK_ROWS if not result.rows:
                pass  # A row that does not exist cannot be locked.
            case Verb.LOCK_FOR_SESSION:
                self._session_locks += 1
            case Verb.UNLOCK:
                self._session_locks -= 1
            case _:
                self._transaction_has_locks = True

    def _end_transaction(self) -> None:
        self._transaction_has_locks = False
        self._written.clear()
        self._savepoint_statements.clear()

    # The methods that Django expects of a backend.

    def create_cursor(self, name: object = None) -> Any:
        if self.alias != DEFAULT_DB_ALIAS:
            self.channel.refuse(f"it uses a second database, {self.alias!r}")
        return _Cursor(self)

    def _commit(self) -> None:
        if self._transaction_has_locks:
            self.channel.request("commit", sorted(self._written))
        self.changed_tables |= self._written
        self._end_transaction()

    def _rollback(self) -> None:
        self.channel.request("rollback")
        self._end_transaction()

    def is_usable(self) -> bool:
        return True

    def ensure_connection(self) -> None:
        pass

    def close(self) -> None:
        pass

    def _set_autocommit(self, autocommit: bool) -> None:
        pass

    def _start_transaction_under_autocommit(self) -> None:
        pass


class _Column(NamedTuple):
    name: str


class _Cursor:
    """The part of a DB-API cursor that Django and most raw SQL use."""

    def __init__(self, owner: TrialConnection) -> None:
        self._owner = owner
        self.connection = owner.connection
        self._load(Result())

    def _load(self, result: Result) -> None:
        self.description = [_Column(name) for name in result.columns] or None
        self.rowcount = result.rowcount
        self.lastrowid = result.lastrowid
        self._rows = iter(result.rows)

    def execute(self, sql: str, parameters: object = None) -> _Cursor:
        self._load(self._owner.run_statement(sql, parameters))
        return self

    def executemany(self, sql: str, rows: Iterable[object]) -> _Cursor:
        self.rowcount = sum(self.execute(sql, parameters).rowcount for parameters in rows)
        return self

    def mogrify(self, sql: str, parameters: object = None) -> object:
        return self.connection.cursor().mogrify(sql, parameters)

    def fetchone(self) -> Sequence[object] | None:
        return next(self._rows, None)

    def fetchmany(self, size: int = 1) -> list[Sequence[object]]:
        return list(islice(self._rows, size))

    def fetchall(self) -> list[Sequence[object]]:
        return list(self._rows)

    def __iter__(self) -> Iterator[Sequence[object]]:
        return self._rows

    def close(self) -> None:
        pass

    def __getattr__(self, name: str) -> object:
        if name.startswith("_"):
            raise AttributeError(name)
        self._owner.channel.refuse(f"it uses cursor.{name}")
