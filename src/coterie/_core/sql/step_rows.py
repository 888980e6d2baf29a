"""The row in `coterie_step` that makes a transaction commit exactly once.

The transaction starts by inserting the step's key. A competing attempt, such as one on a node that was
frozen, blocks on that key and then finds the stored result. To abandon a step, Coterie inserts the key with a
failure. Either that insert finds the result, or it prevents every attempt from committing from then on.

A transaction that has only read stores `_ONLY_READ` as its failure, beside its result. A retry of the calling
code then reads again, unless an effect has followed.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from ..errors import Outcome, Unavailable
from .connector import Connector, Dialect, Sql
from .schema import listed
from .write_probe import COMMAND, WriteProbe

_ROW = (
    "coterie_step (step_key, source, owner, failure, check_at) VALUES (:key, :source, :owner, :failure, :at)"
)
LIMIT_IDLING = "set_config('idle_in_transaction_session_timeout', :idle_ms, true)"
_INSERT = {
    Dialect.POSTGRESQL: f"INSERT INTO {_ROW} ON CONFLICT DO NOTHING RETURNING {COMMAND}, {LIMIT_IDLING}",
    Dialect.MYSQL: f"INSERT IGNORE INTO {_ROW}",
    Dialect.SQLITE: f"INSERT OR IGNORE INTO {_ROW}",
}
_SELECT = "SELECT result, failure FROM coterie_step WHERE step_key = :key"
_STORE = "UPDATE coterie_step SET result = :result, failure = :mark WHERE step_key = :key AND failure IS NULL"
_MAKE_FINAL = "UPDATE coterie_step SET failure = NULL WHERE step_key = :key AND result = :result"
_FORGET_READ = "DELETE FROM coterie_step WHERE step_key = :key AND failure = :mark"
_ONLY_READ = b"read"


class Found(NamedTuple):
    """What an earlier attempt has left in a row. Both are None if its function has committed by itself."""

    result: bytes | None
    failure: bytes | None


@dataclass(slots=True, eq=False)
class StepRow:
    """The row of one transaction. Its methods block, and run inside that transaction."""

    connector: Connector
    key: str
    source: str
    owner: str
    """The Store prefix that keeps the row alive."""
    check_at: int
    may_be_a_read: bool = False
    """Whether the caller needs to know `has_only_read`."""
    reads: list[StepRow] | None = None
    """For code without a journal, its reads since its last write. Such code repeats a read that is stored."""
    other_keys: Sequence[str] = ()
    """The keys that an earlier attempt may have used instead. `claim` adopts one that it finds."""
    has_only_read: bool = False
    probe: WriteProbe | None = field(default=None, init=False)
    """Must see the statements of the function, once `claim` has inserted a row that may be a read."""
    _result: bytes = b""

    def claim(self, sql: Sql, idle_ms: str, failure: bytes | None = None) -> Found | None:
        """Insert the row and return None. If it already exists, return what it holds."""
        dialect = self.connector.dialect
        values = {"key": self.key, "source": self.source, "owner": self.owner, "at": self.check_at}
        with self.connector.needing_tables():
            inserted = sql.execute(_INSERT[dialect], **values, failure=failure, idle_ms=idle_ms)
        if inserted.changed == 1 or inserted.rows:
            if self._adopt_other_key(sql):
                return self.claim(sql, idle_ms, failure)
            self.probe = WriteProbe(dialect, sql, inserted) if self.may_be_a_read else None
            return None
        result, stored = (each and bytes(each) for each in sql.execute(_SELECT, key=self.key).rows[0])
        self.has_only_read = stored == _ONLY_READ
        if self.has_only_read and self.reads is not None:
            if sql.execute(_FORGET_READ, key=self.key, mark=_ONLY_READ).changed:
                return self.claim(sql, idle_ms, failure)
            self.has_only_read = False  # Another attempt has just written something after it.
        return Found(result, None if stored == _ONLY_READ else stored)

    def _adopt_other_key(self, sql: Sql) -> bool:
        if not self.other_keys:
            return False
        found = sql.execute(
            f"SELECT step_key FROM coterie_step WHERE step_key IN {listed([*self.other_keys])}"
        )
        if not found.rows:
            return False
        sql.execute("DELETE FROM coterie_step WHERE step_key = :key", key=self.key)
        self.key = found.rows[0][0]
        self.other_keys = ()
        return True

    def store(self, sql: Sql, result: bytes) -> bool:
        """Store the function's result. Return False if the row is gone, because the function rolled back."""
        probe = self.probe
        self._result = result
        self.has_only_read = probe is not None and probe.seems_to_be_a_read(sql)
        statement = _STORE
        values = {"key": self.key, "result": result, "mark": _ONLY_READ if self.has_only_read else None}
        if probe is not None and self.has_only_read and self.connector.dialect is Dialect.POSTGRESQL:
            statement += f" RETURNING {probe.evidence}"
            values |= probe.parameters
        stored = sql.execute(statement, **values)
        if probe is not None and stored.rows and probe.has_hidden_writes(stored):
            self.has_only_read = False
            self._make_final(sql)
        if self.reads and not self.has_only_read:
            self._make_reads_final(sql, self.reads)
        return stored.changed == 1 or bool(stored.rows)

    def _make_reads_final(self, sql: Sql, reads: list[StepRow]) -> None:
        for read in reads:
            if read.connector is self.connector:
                read._make_final(sql)
                continue
            with read.connector.connected() as other:
                read._make_final(other)

    def _make_final(self, sql: Sql) -> None:
        if not sql.execute(_MAKE_FINAL, key=self.key, result=self._result).changed:
            raise Unavailable("another attempt has taken over this work", outcome=Outcome.NOT_APPLIED)
