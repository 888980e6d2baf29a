"""Finds out whether a transaction has only read. In doubt, it has written.

Two witnesses must agree. The text of a statement reveals what no server counts, such as `NOTIFY`. The
server's counter reveals what no text does, such as the writes of a stored function. The statements of a raw
cursor are unknown, so on PostgreSQL its use counts as a write.
"""

import re
from importlib.resources import files

from .connector import Dialect, Sql, SqlResult

_NO_CODE = re.compile(r"""--[^\n]*|/\*.*?\*/|'[^']*'|"[^"]*"|\$(\w*)\$.*?\$\1\$""", re.DOTALL)
_VERB = re.compile(r"[\s(]*(\w*)")
_CHANGE_IN_WITH = re.compile(r"\(\s*(?:INSERT|UPDATE|DELETE|MERGE|WITH)\b")
_CHANGE_AFTER_WITH = re.compile(r"\)\s*(INSERT|UPDATE|DELETE|MERGE)\b")
_READING = {"SELECT", "WITH", "SHOW", "SET", "BEGIN", "SAVEPOINT", "RELEASE", "ROLLBACK"}
_CHANGING = {"INSERT", "UPDATE", "DELETE"}
_UNCOUNTED_FUNCTIONS = r"nextval|setval|pg_notify|pg_logical_emit_message|dblink\w*"
"""PostgreSQL's functions that have an effect, although the server does not count them as a write."""
_UNCOUNTED = re.compile(rf'\b(?:{_UNCOUNTED_FUNCTIONS})"?\s*\(|\bNEXT VALUE FOR\b', re.IGNORECASE)
_LOCKING = re.compile(r"\bFOR\s+(?:NO KEY UPDATE|UPDATE|KEY SHARE|SHARE)\b")
COMMAND = "CAST(cmin AS text)"
_HAS_RULES = "EXISTS (SELECT FROM pg_rewrite WHERE ev_type <> '1' AND ev_class <> 'pg_settings'::regclass)"
"""A rule can turn a statement into another one, whose rows are not reported."""
_NAME = re.compile(r'"([^"]+)"|(\w+)')
_REACHES_UNCOUNTED = (
    files(__package__)
    .joinpath("reaches_uncounted.sql")
    .read_text()
    .replace("{functions}", _UNCOUNTED_FUNCTIONS)
)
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
        self._statements: set[str] = set()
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
        self._statements.add(statement)

    @property
    def parameters(self) -> dict[str, str]:
        """The parameters of `evidence`."""
        statements = "\n".join(self._statements)
        names = {quoted or word.lower() for quoted, word in _NAME.findall(statements)}
        return {"statements": statements, "names": '"'.join(names)}

    @property
    def evidence(self) -> str:
        """What the statement that `has_hidden_writes` examines must return."""
        columns = [COMMAND, _REACHES_UNCOUNTED]
        if self._may_meet_rules:
            columns.append(_HAS_RULES)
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
