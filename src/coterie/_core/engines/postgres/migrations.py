"""The migrations of the engine's schema, which never hold up work. Only `coterie migrate` imports this.

A statement that waits for a lock makes all later users of its table wait too. So each statement gives up
after a moment, and is tried again. Indexes are built concurrently. Every statement may be repeated, and the
last one raises the schema's revision, so an interrupted migration simply starts over.

Functions and procedures hold no data, so they are replaced by the current ones.
"""

# ruff: noqa: S608 - the statements are put together from constants

import asyncio
import itertools
import math
import re
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from typing import Any

import asyncpg

from ...errors import InvalidConfiguration, Outcome, PermissionDenied, Unavailable
from ...ports.engine import SchemaPlan
from ...ports.store import Entry
from .config import PostgresConfig
from .connection import connect, error_of
from .indexes import VALID_INDEXES, missing_indexes
from .schema import check_format, check_sequences, lock_key
from .scripts import ROUTINES_REVISION, in_schema, read_routines, read_script

# The roles of the nodes need a new table as they need `kv`. Some databases do not give EXECUTE to PUBLIC, so
# they could not call a new routine either. Routines run with the privileges of their caller, so this lets no
# role do more than it could before.
_GRANT = """
DO $grant$ DECLARE v record; BEGIN
  FOR v IN WITH on_kv AS (
      SELECT grantee, privilege_type FROM pg_class, aclexplode(coalesce(relacl, acldefault('r', relowner)))
      WHERE oid = 'coterie.kv'::regclass)
    SELECT 'EXECUTE' AS privilege, 'ROUTINE ' || oid::regprocedure AS object, grantee FROM pg_proc, on_kv
      WHERE pronamespace = 'coterie'::regnamespace AND proname = ANY (string_to_array('{routines}', ' '))
        AND privilege_type = 'UPDATE' AND grantee <> 0 AND NOT has_function_privilege(grantee, oid, 'EXECUTE')
    UNION ALL
    SELECT privilege_type, 'TABLE ' || name, grantee FROM unnest(string_to_array('{tables}', ' ')) name, on_kv
  LOOP
    EXECUTE format('GRANT %s ON %s TO %s', v.privilege, v.object,
      CASE v.grantee WHEN 0 THEN 'PUBLIC' ELSE v.grantee::regrole::text END);
  END LOOP;
END $grant$;
"""
_LIVE_ENTRIES = """
SELECT key, value, version, lease FROM coterie.kv
WHERE key >= $1 AND key < $1 || chr(1114111)
  AND (lease = 0 OR EXISTS (SELECT FROM coterie.leases WHERE id = lease AND ends > now()))
ORDER BY key
"""
_TABLE = re.compile(r"CREATE TABLE IF NOT EXISTS ([\w.]+)")
_ROUTINE = re.compile(r"^CREATE (FUNCTION|PROCEDURE|VIEW) coterie\.(\w+)", re.MULTILINE)
_INDEX = re.compile(r"CREATE (?:UNIQUE )?INDEX CONCURRENTLY IF NOT EXISTS (\w+)")
_INDEX_STATE = """
SELECT indisvalid AS is_valid,
  (SELECT min(pid) FROM pg_stat_progress_create_index WHERE index_relid = indexrelid) AS builder
FROM pg_index WHERE indexrelid = to_regclass($1)
"""
_DROP_INVALID_INDEX = """\
SELECT 'DROP INDEX CONCURRENTLY {index}' FROM pg_index
  WHERE indexrelid = to_regclass('{index}') AND NOT indisvalid \\gexec
"""
_TAG = "/* migrating coterie */ "
"""Begins the statements of a migration. Behind a pooler, only their text identifies their server process."""
_BLOCKERS = f"""
SELECT DISTINCT blocking AS pid, blocker.usename, blocker.application_name, blocker.state,
  blocker.backend_type, date_part('epoch', now() - blocker.xact_start) AS age_s
FROM pg_stat_activity waiter
CROSS JOIN unnest(pg_blocking_pids(waiter.pid)) AS blocking
LEFT JOIN pg_stat_activity blocker ON blocker.pid = blocking
WHERE waiter.datname = current_database() AND waiter.wait_event_type = 'Lock'
  AND starts_with(waiter.query, '{_TAG}')
ORDER BY age_s DESC NULLS LAST
"""
_LOCK_TIMEOUTS_MS = (50,) * 9 + (400,)
"""For successive attempts. On a busy site, transactions may overlap for longer than the short timeout."""
_PAUSE_S = 0.5
_WATCH_S = 0.02
_REPORT_S = 10.0
_TRY_AGAIN = (asyncpg.LockNotAvailableError, asyncpg.DeadlockDetectedError, asyncpg.UniqueViolationError)
"""The errors of a statement that has met the application's transactions, or another migration."""


class PostgresMigrations:
    """Implements `SchemaMigrations`. `additions` takes the place of `sql/additions.sql`, for tests."""

    def __init__(self, url: str, additions: str | None = None) -> None:
        self._config = PostgresConfig.from_url(url)
        script = read_script("additions.sql") if additions is None else additions
        self._additions = _statements_in(in_schema(script, self._config.schema))

    async def plan(self) -> SchemaPlan:
        async with self._connected() as connection:
            return await self._plan(connection)

    async def read(self, prefix: str) -> list[Entry]:
        async with self._connected() as connection:
            rows = await connection.fetch(in_schema(_LIVE_ENTRIES, self._config.schema), prefix)
        return [Entry(*row) for row in rows]

    async def apply(self, report: Callable[[str], object]) -> None:
        async with self._connected() as connection, self._connected() as observer:
            if not (await self._plan(connection)).sql:
                return
            applier = _Applier(connection, observer, self._config.schema, report)
            for statement in await self._statements(connection):
                index = _INDEX.match(statement)
                if index is None:
                    await applier.commit(statement)
                else:
                    await applier.build_index(index[1], statement)

    async def _is_migrated(self, connection: Any) -> bool:
        revision = await connection.fetchval(f"SELECT routines FROM {self._config.schema}.meta")
        return bool(revision >= ROUTINES_REVISION)

    async def _missing_indexes(self, connection: Any) -> dict[str, str]:
        rows = await connection.fetch(in_schema(VALID_INDEXES, self._config.schema))
        return missing_indexes({name for (name,) in rows}, is_migrated=await self._is_migrated(connection))

    async def _statements(self, connection: Any) -> list[str]:
        missing = await self._missing_indexes(connection)
        statements = [in_schema(each, self._config.schema) for each in missing.values()]
        if not await self._is_migrated(connection):
            statements += (*self._additions, self._routines())
        return statements

    async def _plan(self, connection: Any) -> SchemaPlan:
        schema = self._config.schema
        if not await connection.fetchval("SELECT to_regclass($1) IS NOT NULL", f"{schema}.meta"):
            return SchemaPlan(is_empty=True)
        meta = await connection.fetchrow(f"SELECT * FROM {schema}.meta")
        check_format(self._config, meta)
        await check_sequences(self._config, connection.fetch)
        descriptions = [f"the missing index {name}" for name in await self._missing_indexes(connection)]
        if meta["routines"] < ROUTINES_REVISION:
            descriptions.append(f"revision {ROUTINES_REVISION}: new tables, stored procedures and views")
        if not descriptions:
            return SchemaPlan()
        return SchemaPlan(tuple(descriptions), self._script(await self._statements(connection)))

    def _script(self, statements: list[str]) -> str:
        schema = self._config.schema
        parts = ["-- Run this with `psql --set ON_ERROR_STOP=1`. If a lock times out, run it again.\n"]
        for statement in statements:
            index = _INDEX.match(statement)
            if index is None:
                parts.append(_in_transaction(statement, schema, _LOCK_TIMEOUTS_MS[0]))
            else:
                parts.append(_DROP_INVALID_INDEX.format(index=f"{schema}.{index[1]}") + statement)
        return "\n".join(parts)

    def _routines(self) -> str:
        """Return the statements that replace the routines, and then declare the migration complete."""
        routines = read_routines()
        names = " ".join(name for _, name in _ROUTINE.findall(routines))
        tables = " ".join(_TABLE.findall("".join(self._additions)))
        statements = [
            _ROUTINE.sub(r"CREATE OR REPLACE \1 coterie.\2", routines),
            _GRANT.format(routines=names, tables=tables),
            f"UPDATE coterie.meta SET routines = greatest(routines, {ROUTINES_REVISION});",
        ]
        return in_schema("".join(statements), self._config.schema)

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
            raise error_of(error, config, Outcome.UNKNOWN) from error
        except (OSError, asyncpg.InterfaceError) as error:
            raise Unavailable(f"{config.server_name}: {error}", hint="run the command again") from error
        finally:
            connection.terminate()


def _statements_in(script: str) -> list[str]:
    without_comments = re.sub(r"--.*", "", script)
    return [f"{each.strip()};" for each in without_comments.split(";") if each.strip()]


def _in_transaction(statements: str, schema: str, lock_timeout_ms: int) -> str:
    """Return a transaction that takes turns with other migrations, and waits only briefly for any lock."""
    return (
        "BEGIN ISOLATION LEVEL READ COMMITTED;\n"
        f"SET LOCAL lock_timeout = {lock_timeout_ms};\n"
        "SET LOCAL statement_timeout = 0;\n"
        f"SELECT pg_advisory_xact_lock({lock_key(schema)});\n"
        f"{statements}\n"
        "COMMIT;"
    )


class _Applier:
    """Repeats statements on `connection` until they succeed. `observer` finds out what they wait for."""

    def __init__(self, connection: Any, observer: Any, schema: str, report: Callable[[str], object]) -> None:
        self._connection = connection
        self._observer = observer
        self._schema = schema
        self._report = report
        self._time = asyncio.get_running_loop().time
        self._reported_at = -math.inf

    async def commit(self, statements: str) -> None:
        """Run statements in one transaction.

        It is sent as one message, so that its locks do not depend on this process staying alive.
        """
        for lock_timeout_ms in itertools.cycle(_LOCK_TIMEOUTS_MS):
            with suppress(*_TRY_AGAIN):
                await self._execute(_in_transaction(statements, self._schema, lock_timeout_ms))
                return
            await self._connection.execute("ROLLBACK")
            await asyncio.sleep(_PAUSE_S)

    async def build_index(self, name: str, statement: str) -> None:
        """Build an index concurrently. That waits for older transactions, but makes no other wait."""
        index = f"{self._schema}.{name}"
        if not self._connection.is_pooled:  # A pooler would pass these settings on to its other clients.
            await self._connection.execute("SET lock_timeout = 0; SET statement_timeout = 0")
        while True:
            state = await self._connection.fetchrow(_INDEX_STATE, index)
            if state is not None and state["is_valid"]:
                return
            try:
                if state is None:
                    self._report(f"Building the index {index}")
                    await self._execute(statement)
                    continue
                if state["builder"] is None:  # An interrupted build has left an index that is not usable.
                    await self._execute(f"DROP INDEX CONCURRENTLY IF EXISTS {index}")
                    continue
                self._report_wait(f"the process {state['builder']}, which is building the index {index}")
            except _TRY_AGAIN as error:
                self._report_wait(f"another attempt at the index {index}: {error}")
            except asyncpg.QueryCanceledError as error:
                raise InvalidConfiguration(
                    f"the index {index} was not completed: {error}",
                    hint="behind a pooler, statement_timeout applies. Migrate on a direct connection",
                ) from error
            await asyncio.sleep(_PAUSE_S)

    async def _execute(self, sql: str) -> None:
        executing = asyncio.ensure_future(self._connection.execute(in_schema(_TAG, self._schema) + sql))
        try:
            for checks in itertools.count():
                await asyncio.wait([executing], timeout=_WATCH_S if checks < 10 else _PAUSE_S)
                if executing.done():
                    executing.result()  # Raises the statement's error.
                    return
                await self._report_blocker()
        finally:
            executing.cancel()
            await asyncio.gather(executing, return_exceptions=True)

    async def _report_blocker(self) -> None:
        if self._time() < self._reported_at + _REPORT_S:
            return
        with suppress(asyncpg.InsufficientPrivilegeError):  # Some hosts hide the activity views.
            blocker = await self._observer.fetchrow(in_schema(_BLOCKERS, self._schema))
            if blocker is not None:
                self._report_wait(_describe(blocker))

    def _report_wait(self, what: str) -> None:
        if self._time() >= self._reported_at + _REPORT_S:
            self._reported_at = self._time()
            self._report(f"Work continues, while the migration waits for {what}")


def _describe(blocker: Any) -> str:
    """Describe a row of `_BLOCKERS`. The server hides most details of another user's process."""
    pid = blocker["pid"]
    if not pid:
        return "a prepared transaction, which pg_prepared_xacts lists"
    details = [blocker["usename"] or blocker["backend_type"], blocker["application_name"], blocker["state"]]
    if blocker["age_s"] is not None:
        details.append(f"open for {blocker['age_s']:.0f} s")
    return (
        f"the transaction of process {pid} ({', '.join(filter(None, details))}). "
        f"To end it: SELECT pg_terminate_backend({pid})"
    )
