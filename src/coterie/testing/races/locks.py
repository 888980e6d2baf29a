"""The model of locks, which lets one connection stand in for two under PostgreSQL's READ COMMITTED.

A transaction can be paused as long as it has only inserted and locked rows. Its new rows are then taken out,
because the other call would not see them, and are put back afterwards. If the other call does anything that
would have waited for the paused one, this order cannot happen, and the trial is discarded.

Wherever the model is unsure, it assumes a lock. That can hide a race, but never invents one.
"""

from collections.abc import Callable, Iterable
from typing import NamedTuple

from .database import Result
from .statements import Statement, Verb
from .tables import Catalog, Rows, Table, literal

type _Execute = Callable[[], Result]


class WouldWait(Exception):
    """A real database might not allow the order that is being tried."""


class _Reference(NamedTuple):
    """The row that the value of a foreign key refers to."""

    table: str
    column: str
    value: object


class Transaction:
    """What an open transaction has done that concerns other connections."""

    def __init__(self, catalog: Catalog) -> None:
        self.blocks_others: bool = False
        """Whether it has done more than insert and lock rows, so that it cannot be paused."""
        self.keys_before: dict[Table, set[str]] = {}
        """For each table that it has inserted into, the keys before its first insert."""
        self.locked: dict[Table, Rows] = {}
        self.written: set[str] = set()
        """The tables in which it has changed a row."""
        self.savepoints: list[str] = []
        """Its statements on savepoints."""
        self.savepoints_with_rows: set[str] = set()
        """The names of the savepoints after which it has inserted rows."""
        self.lost_savepoints: set[str] = set()
        """The savepoints whose rollback would keep new rows, because a pause has put those back earlier."""
        self._catalog = catalog

    @property
    def holds_anything(self) -> bool:
        """Whether it has written or locked anything."""
        return self.blocks_others or bool(self.written or self.locked)

    def run(self, statement: Statement, sql: str, execute: _Execute) -> Result:
        """Execute one of its statements, and take note of the effects."""
        if statement.verb is Verb.SAVEPOINT:
            if statement.text.startswith("rollback") and _savepoint_in(sql) in self.lost_savepoints:
                raise WouldWait
            self.savepoints.append(sql)
        elif statement.only_inserts and not self.blocks_others:
            self._before_insert(statement)
        result = execute()
        if statement.is_write:
            if result.affected:
                self.written.update(statement.tables)
            if statement.is_intricate or (result.affected and not statement.only_inserts):
                self.blocks_others = True
        elif statement.verb is Verb.LOCK:
            self.blocks_others = True
        elif statement.verb is Verb.LOCK_ROWS and not self.blocks_others:
            self._after_lock(statement, result)
        return result

    def _before_insert(self, statement: Statement) -> None:
        self.savepoints_with_rows.update(map(_savepoint_in, self.savepoints))
        table = self._catalog.table(statement.tables[0])
        if table is None or not table.is_plain:
            self.blocks_others = True
        elif table not in self.keys_before:
            self.keys_before[table] = set(self._catalog.rows(table))

    def _after_lock(self, statement: Statement, result: Result) -> None:
        try:
            for table, rows in _locked_by(self._catalog, statement, result).items():
                self.locked.setdefault(table, {}).update(rows)
        except WouldWait:
            self.blocks_others = True


class PausedTransaction:
    """A transaction that stands still while the other call runs. Any method may raise `WouldWait`."""

    def __init__(self, catalog: Catalog, transaction: Transaction) -> None:
        self._catalog = catalog
        self._locked = transaction.locked
        self._new_rows: dict[Table, Rows] = {}
        for table, before in transaction.keys_before.items():
            rows = {key: row for key, row in catalog.rows(table).items() if key not in before}
            if rows:
                self._new_rows[table] = rows
        self._parents = [
            reference
            for table, rows in self._new_rows.items()
            for row in rows.values()
            for reference in _references(table, row)
        ]
        """The rows that the new ones refer to. Others may update them, but neither lock nor delete them."""
        transaction.lost_savepoints = set(transaction.savepoints_with_rows)
        for number, table in enumerate(self._new_rows):
            self._execute(f"CREATE TEMP TABLE coterie_hidden_{number} AS SELECT * {self._from_new(table)}")
        self._hide()

    def resume(self) -> None:
        """Put the new rows back, and check that the locked rows are unchanged, even by a cascade."""
        self._reveal()
        for table, rows in self._locked.items():
            current = self._catalog.rows(table)
            if any(current.get(key) != row for key, row in rows.items()):
                raise WouldWait

    def run_beside(self, statement: Statement, execute: _Execute) -> Result:
        """Execute a statement of the other call."""
        if statement.is_write:
            return self._write(statement, execute)
        if statement.verb is Verb.LOCK:
            raise WouldWait
        result = execute()
        if statement.verb is Verb.LOCK_ROWS:
            for table, rows in _locked_by(self._catalog, statement, result).items():
                if rows.keys() & self._locked.get(table, {}) or _refers_to(self._parents, table, rows):
                    raise WouldWait
        return result

    def _write(self, statement: Statement, execute: _Execute) -> Result:
        table = self._catalog.table(statement.tables[0])
        if table is None or (self._locked and (statement.is_intricate or not table.is_plain)):
            raise WouldWait
        before = self._catalog.rows(table)
        if self._catalog.is_sqlite and table in self._new_rows and statement.is_blind_insert:
            result = self._insert_beside_new_rows(execute)
        else:
            result = execute()
        after = self._catalog.rows(table)
        changed = {key for key in before.keys() | after if before.get(key) != after.get(key)}
        # An update that changes no value still locks its row, and there is no telling which.
        if table in self._locked and (changed & self._locked[table].keys() or len(changed) < result.affected):
            raise WouldWait
        if _refers_to(self._parents, table, {key: before[key] for key in changed if key not in after}):
            raise WouldWait
        for key in changed & after.keys():  # A new reference waits for the lock of its target.
            old = _references(table, before.get(key, {}))
            new = [each for each in _references(table, after[key]) if each not in old]
            if any(_refers_to(new, parent, rows) for parent, rows in self._locked.items()):
                raise WouldWait
        return result

    def _insert_beside_new_rows(self, execute: _Execute) -> Result:
        """Without AUTOINCREMENT, SQLite would give out the ids of the hidden rows again."""
        self._reveal()
        try:
            result = execute()
        except Exception as error:
            raise WouldWait from error
        self._hide()
        return result

    def _from_new(self, table: Table) -> str:
        return f"FROM {table.sql} WHERE {table.key_sql} IN ({', '.join(map(literal, self._new_rows[table]))})"

    def _hide(self) -> None:
        for table in reversed(self._new_rows):
            self._execute(f"DELETE {self._from_new(table)}")

    def _reveal(self) -> None:
        with_ids = "" if self._catalog.is_sqlite else "OVERRIDING SYSTEM VALUE"
        for number, table in enumerate(self._new_rows):
            columns = ", ".join(f'"{each.name}"' for each in table.columns)
            hidden = f"SELECT {columns} FROM coterie_hidden_{number}"
            self._execute(f"INSERT INTO {table.sql} ({columns}) {with_ids} {hidden}")

    def _execute(self, sql: str) -> None:
        try:
            self._catalog.execute(sql)
        except Exception as error:  # Such as a duplicate key, for which the other call would have waited.
            raise WouldWait from error


def _savepoint_in(sql: str) -> str:
    return sql.rsplit(maxsplit=1)[-1]


def _locked_by(catalog: Catalog, query: Statement, result: Result) -> dict[Table, Rows]:
    """Return the rows that a query may have locked: all rows of its tables, unless it shows their keys."""
    if not result.rows:
        return {}  # A row that does not exist cannot be locked.
    locked = {}
    for name in query.sources or [""]:
        table = catalog.table(name)
        if table is None or not table.is_plain:
            raise WouldWait
        locked[table] = catalog.rows(table)
        if query.has_one_source:
            locked[table] = _rows_in(result, table, locked[table])
    return locked


def _rows_in(result: Result, table: Table, rows: Rows) -> Rows:
    """Narrow `rows` down by the columns of the primary key that a result has."""
    for column in table.columns:
        for index, (label, *_) in enumerate(result.description):
            if column.is_key and label in {column.name, f"{table.name}_{column.name}"}:
                values = [row[index] for row in result.rows]
                rows = {key: row for key, row in rows.items() if row[column.name] in values} or rows
                break
    return rows


def _references(table: Table, row: dict[str, object]) -> list[_Reference]:
    return [
        _Reference(each.parent, each.parent_column, row[each.name])
        for each in table.columns
        if each.parent and each.parent_column and row.get(each.name) is not None
    ]


def _refers_to(references: Iterable[_Reference], table: Table, rows: Rows) -> bool:
    relevant = (each for each in references if each.table == table.name)
    return any(row.get(each.column) == each.value for each in relevant for row in rows.values())
