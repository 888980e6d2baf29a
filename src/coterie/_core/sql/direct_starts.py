"""Starts runs with one INSERT in the application's transaction, if its database is also the engine.

That is only safe for an id that was just generated. An uncommitted row with a chosen id would block all other
starts with that id, and a conflict could abort the transaction. So those starts go through the outbox, as do
the few that store more than the run's record.
"""

import enum
from collections.abc import Sequence

import msgspec

from ..kernel.declarations import Declarations
from ..runs.columns import columns_of
from ..runs.keys import RunKeys
from ..runs.starting import Start, new_record
from ..runs.state import RunRecord, encode
from ..system import SystemClock
from .connector import Connector, Dialect, Sql
from .engine_record import EngineRecord

# Unlike the statement itself, this cannot fail, so it never aborts the transaction.
_MAY_INSERT = """
SELECT count(*) = 3 FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace
WHERE n.nspname = :schema AND has_schema_privilege(n.oid, 'USAGE') AND CASE c.relname
  WHEN 'run_rows' THEN has_table_privilege(c.oid, 'INSERT')
  WHEN 'kv' THEN has_table_privilege(c.oid, 'SELECT')
  WHEN 'version' THEN has_table_privilege(c.oid, 'UPDATE') END
  AND NOT EXISTS (SELECT FROM pg_proc WHERE pronamespace = n.oid AND proname IN ('insert_runs', 'lock_id')
    AND NOT has_function_privilege(oid, 'EXECUTE'))
"""
_INSERT = (
    "SELECT {schema}.insert_runs(:app, (SELECT engine_id FROM coterie_engine WHERE source = :source), :runs)"
)


def can_insert(start: Start) -> bool:
    """Return whether a start needs no outbox. A timeout does, because it counts from the commit."""
    return start.is_unique and start.is_simple and start.options.timeout_s is None


class Insertion(enum.Enum):
    """The outcome of `DirectStarts.insert`."""

    REFUSED = enum.auto()
    ANNOUNCED = enum.auto()
    """The runs were inserted, and the commit will notify the nodes."""
    UNANNOUNCED = enum.auto()
    """The runs were inserted, and the caller should notify the nodes after the commit."""


class DirectStarts:
    """Inserts runs into the engine's table, through the connections of one of the application's databases."""

    def __init__(self, app: Declarations, connector: Connector, source: str) -> None:
        self.schema: str | None = None
        """The engine's schema, once it is known that runs can be inserted there."""
        self._needs_outbox = False
        """Whether the engine has turned out to be elsewhere, or closed to this login."""
        self._app = app.name
        self._keys = RunKeys(app.name)
        self._connector = connector
        self._source = source
        self._payload_hook = app._payload_hook
        self._clock = SystemClock()

    def may_be_possible(self) -> bool:
        """Return False if it is known without a query that starts have to go through the outbox."""
        if self._connector.dialect is not Dialect.POSTGRESQL or self._needs_outbox:
            return False
        return not self._connector.is_in_test_case()

    def _find_schema(self, sql: Sql) -> str | None:
        engine = EngineRecord(self._connector, self._source).read(sql)
        if engine is None:
            return None
        if sql.execute(_MAY_INSERT, schema=engine.schema).rows[0][0]:
            return engine.schema
        self._needs_outbox = True
        return None

    def insert(self, sql: Sql, starts: Sequence[Start]) -> Insertion:
        """Insert new runs, unless the app's engine is elsewhere, or this login may not write to it."""
        schema = self.schema or self._find_schema(sql)
        self.schema = schema
        if schema is None:
            return Insertion.REFUSED
        runs = [self._record_for(start) for start in starts]
        rows = [(self._keys.record(run.path), encode(run), columns_of(self._app, run)) for run in runs]
        text = msgspec.json.encode(rows).decode()
        try:
            result = sql.execute(_INSERT.format(schema=schema), app=self._app, source=self._source, runs=text)
        except Exception:
            self.schema = None  # The schema may have been dropped, or a privilege revoked.
            raise
        has_sent_hint = result.rows[0][0]
        if has_sent_hint is None:
            self._needs_outbox = True
            return Insertion.REFUSED
        if has_sent_hint:
            return Insertion.ANNOUNCED
        return Insertion.UNANNOUNCED

    def _record_for(self, start: Start) -> RunRecord:
        now = self._clock.time() + start.workflow.presence.skipped_s
        begins_at = start.options.begins_at(now)
        expires = start.options.expires_at(max(now, begins_at))
        arguments = self._payload_hook.encode(start.arguments)
        return new_record(start, start.id, arguments, now=now, begins_at=begins_at, expires=expires)
