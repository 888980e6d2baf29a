"""The migrations of the engine's schema. Only `coterie migrate` imports this module.

A migration's SQL is frozen once it is released. Functions and procedures are not part of it: they hold no
data, so they are simply replaced by the current ones afterwards.
"""

# ruff: noqa: S608 - the statements are put together from constants

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any, NamedTuple

import asyncpg

from ...errors import Conflict, Outcome, PermissionDenied, Unavailable
from ...ports.engine import SchemaPlan, too_old_to_migrate
from .config import PostgresConfig
from .connection import connect, error_of
from .functions import FORMAT, ROUTINES, ROUTINES_REVISION
from .schema import check_sequences, lock_key, wrong_format

__all__ = ["PostgresMigrations"]


class _Migration(NamedTuple):
    new_format: int
    description: str
    sql: str


_RUNS_AS_ROWS = """
ALTER TABLE @.meta ADD COLUMN routines int NOT NULL DEFAULT 0;
CREATE TABLE @.run_rows (
  version bigint NOT NULL, lease bigint NOT NULL,
  sort_at float8, created float8, began float8, ended float8, wake_at float8, due_at float8, deadline float8,
  task_version int NOT NULL, rank int, attempts int, inputs int, failed_inputs int, has_slot boolean,
  key text COLLATE "C" PRIMARY KEY, app text COLLATE "C" NOT NULL, task text COLLATE "C" NOT NULL,
  id text NOT NULL, status text COLLATE "C" NOT NULL, ready text COLLATE "C", queue text COLLATE "C",
  queue_key text COLLATE "C", lender text COLLATE "C", owner text COLLATE "C", batch text COLLATE "C",
  error_type text, error_message text, attributes jsonb, arguments jsonb,
  note bytea NOT NULL DEFAULT '', record bytea NOT NULL
) WITH (fillfactor = 90, vacuum_index_cleanup = on,
  autovacuum_vacuum_scale_factor = 0.005, autovacuum_vacuum_threshold = 5000,
  autovacuum_analyze_scale_factor = 0.05, autovacuum_analyze_threshold = 1000);
CREATE INDEX run_rows_ready ON @.run_rows (app, ready, rank, queue_key, sort_at) WHERE ready IS NOT NULL;
CREATE INDEX run_rows_due ON @.run_rows (app, due_at, key) WHERE due_at IS NOT NULL;
CREATE INDEX run_rows_owner ON @.run_rows (app, owner) WHERE owner IS NOT NULL;
CREATE INDEX run_rows_slot ON @.run_rows (app, queue, queue_key) WHERE has_slot;
CREATE INDEX run_rows_status ON @.run_rows (status, app, task, created) INCLUDE (queue, ended)
  WHERE created IS NOT NULL;
CREATE INDEX run_rows_lease ON @.run_rows (lease) WHERE lease <> 0;
CREATE INDEX run_rows_batch ON @.run_rows (app, batch) WHERE batch IS NOT NULL;
CREATE INDEX run_rows_attributes ON @.run_rows USING gin (attributes jsonb_path_ops)
  WHERE attributes IS NOT NULL;

-- All entries of the Store.
CREATE VIEW @.entries AS SELECT key, value, version, lease FROM @.kv
  UNION ALL SELECT key, note || record, version, lease FROM @.run_rows;

-- For users: see docs/run-states.md. The subquery makes it read-only.
CREATE VIEW @.runs AS SELECT app, task, task_version AS version, id, queue, status,
    to_timestamp(created) AS created_at, to_timestamp(wake_at) AS wakes_at,
    to_timestamp(began) AS began_at, to_timestamp(ended) AS ended_at,
    attempts, error_type, error_message, attributes, arguments
  FROM (SELECT * FROM @.run_rows WHERE created IS NOT NULL) AS run_rows;

-- The migration of the app's data converts these records, and fills in their columns.
WITH moved AS (DELETE FROM @.kv WHERE key ~ '^[^/]+/run/[^/~][^/]*/[^/]+/$' RETURNING *)
INSERT INTO @.run_rows (key, record, version, lease, app, task, id, task_version, status)
  SELECT key, value, version, lease, split_part(key, '/', 1), split_part(key, '/', 3), '', 1, '' FROM moved;
ANALYZE @.kv, @.run_rows;
"""

_MIGRATIONS = {6: _Migration(10, "runs become rows of a table", _RUNS_AS_ROWS)}
"""The migrations by the format that they start from. Formats 7 to 9 were never released."""

_NODES_ARE_RUNNING = "CT002"
_BEFORE_MIGRATING = f"""
LOCK TABLE @.kv IN EXCLUSIVE MODE;
DO $check$ DECLARE v_routine regprocedure; BEGIN
  IF EXISTS (SELECT FROM @.kv JOIN @.leases ON id = lease
      WHERE key ~ '^[^/]+/member/' AND ends > clock_timestamp()) THEN
    RAISE EXCEPTION 'nodes are using this schema' USING ERRCODE = '{_NODES_ARE_RUNNING}';
  END IF;
  FOR v_routine IN SELECT oid FROM pg_proc
      WHERE pronamespace = '@'::regnamespace AND proname = ANY (string_to_array('{{names}}', ' ')) LOOP
    EXECUTE 'DROP ROUTINE ' || v_routine;
  END LOOP;
END $check$;
"""
_ROUTINE = re.compile(r"CREATE (FUNCTION|PROCEDURE) @\.(\w+)")
_LOCK_TIMEOUT = "SET LOCAL lock_timeout = '10s';"


class PostgresMigrations:
    """Implements `SchemaMigrations`. All changes are made in one transaction."""

    def __init__(self, url: str) -> None:
        self._config = PostgresConfig.from_url(url)

    async def plan(self) -> SchemaPlan:
        async with self._connected() as connection:
            return await self._plan(connection)

    async def apply(self) -> None:
        async with self._connected() as connection, connection.transaction(isolation="read_committed"):
            await connection.execute("SET LOCAL statement_timeout = '1h'; SET LOCAL lock_timeout = 0")
            await connection.execute(f"SELECT pg_advisory_xact_lock({lock_key(self._config.schema)})")
            plan = await self._plan(connection)
            if plan.sql:
                await connection.execute(plan.sql)

    async def _plan(self, connection: Any) -> SchemaPlan:
        schema = self._config.schema
        if not await connection.fetchval("SELECT to_regclass($1) IS NOT NULL", f"{schema}.meta"):
            return SchemaPlan(is_empty=True)
        meta = await connection.fetchrow(f"SELECT * FROM {schema}.meta")
        descriptions = []
        statements = []
        found = meta["format"]
        if found > FORMAT:
            raise wrong_format(self._config, found)
        while found < FORMAT:
            if found not in _MIGRATIONS:
                raise too_old_to_migrate(f"the schema {schema} of {self._config.server_name}", found)
            found, description, sql = _MIGRATIONS[found]
            descriptions.append(f"schema {found}: {description}")
            statements.append(sql)
        changes_format = bool(statements)
        await check_sequences(self._config, connection.fetch, in_all_rows=changes_format)
        if changes_format:
            names = " ".join(name for _, name in _ROUTINE.findall(ROUTINES))
            statements.insert(0, _BEFORE_MIGRATING.replace("{names}", names))
        elif meta["routines"] < ROUTINES_REVISION:
            descriptions.append(f"routines {ROUTINES_REVISION}: stored procedures are replaced")
        else:
            return SchemaPlan()
        statements.append(_ROUTINE.sub(r"CREATE OR REPLACE \1 @.\2", ROUTINES))
        statements.append(f"UPDATE @.meta SET format = {FORMAT}, routines = {ROUTINES_REVISION};")
        sql = "".join([_LOCK_TIMEOUT, *statements]).replace("@", schema)
        return SchemaPlan(tuple(descriptions), sql, changes_format=changes_format)

    @asynccontextmanager
    async def _connected(self) -> AsyncIterator[Any]:
        config = self._config
        connection, _ = await connect(config, asyncio.get_running_loop().time() + config.operation_timeout_s)
        try:
            yield connection
        except asyncpg.InsufficientPrivilegeError as error:
            raise PermissionDenied(
                f"{config.server_name}: {error}",
                hint="migrate as the owner of the schema, or give the output of --sql to an administrator",
            ) from error
        except asyncpg.PostgresError as error:
            if error.sqlstate == _NODES_ARE_RUNNING:
                raise Conflict(
                    f"nodes are using the schema {config.schema}, so it was not migrated",
                    hint="stop the nodes of all apps in it; a node that was killed expires in a few seconds",
                ) from None
            raise error_of(error, config, Outcome.UNKNOWN) from error
        except (OSError, asyncpg.InterfaceError) as error:
            raise Unavailable(f"{config.server_name}: {error}", hint="run the command again") from error
        finally:
            connection.terminate()
