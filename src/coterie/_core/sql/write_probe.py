"""Finds out whether a transaction has only read. In doubt, it has written.

Two witnesses must agree. The text of a statement reveals what no server counts, such as `NOTIFY`. The
server's counter reveals what no text does, such as the writes of a stored function or of a raw cursor.
"""

import re

from .connector import Dialect, Sql, SqlResult

_VERB = re.compile(r"(?:\s|\(|--[^\n]*+|/\*.*?\*/)*+(\w*)", re.DOTALL)
_READING = {"SELECT", "WITH", "SHOW", "SET", "BEGIN", "SAVEPOINT", "RELEASE", "ROLLBACK"}
_CHANGING = {"INSERT", "UPDATE", "DELETE"}
_UNCOUNTED = re.compile(r"\b(?:nextval|setval|pg_notify|dblink\w*)\s*\(|\bNEXT VALUE FOR\b", re.IGNORECASE)
_LOCKING = re.compile(r"\bFOR\s+(?:NO KEY UPDATE|UPDATE|KEY SHARE|SHARE)\b[\w\s\",.]*\Z", re.IGNORECASE)
_CHANGES = {
    Dialect.SQLITE: "SELECT total_changes()",
    Dialect.MYSQL: "SHOW STATUS WHERE Variable_name IN ('Handler_write', 'Handler_update', 'Handler_delete')",
}


class WriteProbe:
    """Watches one transaction, from the statement that has `inserted` its row in `coterie_step`.

    PostgreSQL numbers each command that may write, and a row has the number of the command that wrote it. So
    the two statements on Coterie's own row count the commands in between, without a further round trip.
    """

    def __init__(self, dialect: Dialect, sql: Sql, inserted: SqlResult) -> None:
        self.has_written: bool = False
        """Whether the transaction is known to have had an effect."""
        self._is_over = False
        self._count = _CHANGES.get(dialect, "")
        self._changes = [*sql.execute(self._count).rows] if self._count else []
        self._next_command = int(inserted.rows[0][0]) + 1 if inserted.rows else 0

    def add(self, statement: str, changed: int) -> None:
        """Account for a statement that has run, and has `changed` that many rows."""
        if self.has_written or self._is_over:
            return
        match = _VERB.match(statement)
        verb = match[1].upper() if match else ""
        is_harmless = verb in _READING or (verb in _CHANGING and changed == 0)
        self.has_written = not is_harmless or _UNCOUNTED.search(statement) is not None
        if verb in _CHANGING or (verb == "SELECT" and _LOCKING.search(statement)):
            self._next_command += 1

    def seems_to_be_a_read(self, sql: Sql) -> bool:
        """Return whether nothing is known to be written. On PostgreSQL, `has_hidden_writes` must follow."""
        self._is_over = True
        if not self.has_written and self._count:
            self.has_written = [*sql.execute(self._count).rows] != self._changes
        return not self.has_written

    def has_hidden_writes(self, stored: SqlResult) -> bool:
        """Return whether PostgreSQL has numbered more commands than were seen, before `stored`."""
        return int(stored.rows[0][0]) != self._next_command
