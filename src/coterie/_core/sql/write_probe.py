"""Finds out whether a transaction has only read. In doubt, it has written.

Two witnesses must agree. The text of a statement reveals what no server counts, such as `NOTIFY`. The
server's counter reveals what no text does, such as the writes of a stored function or of a raw cursor.
"""

import re

from .connector import Dialect, Sql, SqlResult

_NO_CODE = re.compile(r"""--[^\n]*|/\*.*?\*/|'[^']*'|"[^"]*"|\$(\w*)\$.*?\$\1\$""", re.DOTALL)
_VERB = re.compile(r"[\s(]*(\w*)")
_CHANGE_IN_WITH = re.compile(r"\(\s*(?:INSERT|UPDATE|DELETE|MERGE|WITH)\b")
_CHANGE_AFTER_WITH = re.compile(r"\)\s*(INSERT|UPDATE|DELETE|MERGE)\b")
_READING = {"SELECT", "WITH", "SHOW", "SET", "BEGIN", "SAVEPOINT", "RELEASE", "ROLLBACK"}
_CHANGING = {"INSERT", "UPDATE", "DELETE"}
_UNCOUNTED = re.compile(r"\b(?:nextval|setval|pg_notify|dblink\w*)\s*\(|\bNEXT VALUE FOR\b", re.IGNORECASE)
_LOCKING = re.compile(r"\bFOR\s+(?:NO KEY UPDATE|UPDATE|KEY SHARE|SHARE)\b")
COMMAND = "CAST(cmin AS text)"
_HAS_RULES = "EXISTS (SELECT FROM pg_rewrite WHERE ev_type <> '1' AND ev_class <> 'pg_settings'::regclass)"
"""A rule can turn a statement into another one, whose rows are not reported."""
_CALLED = re.compile(r'(\w+)"?\s*\(')
_CALLS_UNCOUNTED = r"""EXISTS (
  WITH RECURSIVE reached (words) AS (
    SELECT string_to_array(:called, ' ') COLLATE "C"
    UNION
    SELECT regexp_split_to_array(lower(concat(prosrc, pg_get_function_sqlbody(oid))), '\W+') COLLATE "C"
    FROM reached JOIN pg_proc ON lower(proname) = ANY (words) WHERE oid >= 16384)
  SELECT FROM reached, unnest(words) AS word WHERE word ~ '^(nextval|setval|notify|pg_notify|dblink.*)$')"""
"""Follows the calls into the database's own functions, whose object ids begin at 16384."""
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
        self._called: set[str] = set()
        self._may_meet_rules = False
        self._is_over = False
        self._count = _CHANGES.get(dialect, "")
        self._changes = [*sql.execute(self._count).rows] if self._count else []
        self._next_command = int(inserted.rows[0][0]) + 1 if inserted.rows else 0

    def add(self, statement: str, changed: int) -> None:
        """Account for a statement that has run, and has `changed` that many rows."""
        if self.has_written or self._is_over:
            return
        code = _NO_CODE.sub(" ", statement).upper()
        verb = _verb_of(code)
        is_harmless = verb in _READING or (verb in _CHANGING and changed == 0)
        self.has_written = not is_harmless or _UNCOUNTED.search(statement) is not None
        if verb in _CHANGING or _LOCKING.search(code):
            self._next_command += 1
        self._may_meet_rules |= verb in _CHANGING
        self._called.update(_CALLED.findall(statement.lower()))

    @property
    def called(self) -> str:
        """The names that may be those of called functions. `evidence` needs them as a parameter."""
        return " ".join(self._called)

    @property
    def evidence(self) -> str:
        """What the statement that `has_hidden_writes` examines must return."""
        columns = [COMMAND]
        if self._may_meet_rules:
            columns.append(_HAS_RULES)
        if self._called:
            columns.append(_CALLS_UNCOUNTED)
        return ", ".join(columns)

    def seems_to_be_a_read(self, sql: Sql) -> bool:
        """Return whether nothing is known to be written. On PostgreSQL, `has_hidden_writes` must follow."""
        self._is_over = True
        if not self.has_written and self._count:
            self.has_written = [*sql.execute(self._count).rows] != self._changes
        return not self.has_written

    def has_hidden_writes(self, stored: SqlResult) -> bool:
        """Return whether PostgreSQL has numbered more commands than were seen, or leaves a doubt."""
        command, *doubts = stored.rows[0]
        return int(command) != self._next_command or any(doubts)


def _verb_of(code: str) -> str:
    """Return what a statement does. The result is empty if a part of it may change rows unreported."""
    match = _VERB.match(code)
    if match is not None and match[1] == "WITH":
        match = None if _CHANGE_IN_WITH.search(code) else _CHANGE_AFTER_WITH.search(code) or match
    return "" if match is None else match[1]
