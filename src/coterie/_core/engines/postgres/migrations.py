"""The migrations of the engine's schema. Only `coterie migrate` imports this module.

A migration's SQL is in `sql/migrations/`, named after the format that it leads to, and is frozen once it is
released. Functions and procedures are not part of it: they hold no data, so they are simply replaced by the
current ones afterwards.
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
from .schema import check_sequences, lock_key, wrong_format
from .scripts import FORMAT, ROUTINES_REVISION, in_schema, read_routines, read_script

__all__ = ["PostgresMigrations"]


class _Migration(NamedTuple):
    new_format: int
    description: str


_MIGRATIONS = {6: _Migration(10, "runs become rows of a table")}
"""The migrations by the format that they start from. Formats 7 to 9 were never released."""

_NODES_ARE_RUNNING = "CT002"
_BEFORE_MIGRATING = f"""
LOCK TABLE coterie.kv IN EXCLUSIVE MODE;
DO $check$ DECLARE v_routine regprocedure; BEGIN
  IF EXISTS (SELECT FROM coterie.kv JOIN coterie.leases ON id = lease
      WHERE key ~ '^[^/]+/member/' AND ends > clock_timestamp()) THEN
    RAISE EXCEPTION 'nodes are using this schema' USING ERRCODE = '{_NODES_ARE_RUNNING}';
  END IF;
  FOR v_routine IN SELECT oid FROM pg_proc
      WHERE pronamespace = 'coterie'::regnamespace AND proname = ANY (string_to_array('{{names}}', ' ')) LOOP
    EXECUTE 'DROP ROUTINE ' || v_routine;
  END LOOP;
END $check$;
"""
# Some databases do not give EXECUTE to PUBLIC, so nodes could not call a new routine. Routines run with the
# privileges of their caller, so this lets no role do more than it could before.
_GRANT_ROUTINES = """
DO $grant$ DECLARE v record; BEGIN
  FOR v IN SELECT routine.oid::regprocedure AS routine, grantee::regrole AS role
      FROM pg_proc routine, pg_class kv, aclexplode(kv.relacl)
      WHERE pronamespace = 'coterie'::regnamespace AND proname = ANY (string_to_array('{names}', ' '))
        AND kv.oid = 'coterie.kv'::regclass AND privilege_type = 'UPDATE' AND grantee <> 0
        AND NOT has_function_privilege(grantee, routine.oid, 'EXECUTE') LOOP
    EXECUTE format('GRANT EXECUTE ON ROUTINE %s TO %s', v.routine, v.role);
  END LOOP;
END $grant$;
"""
_ROUTINE = re.compile(r"^CREATE (FUNCTION|PROCEDURE) coterie\.(\w+)", re.MULTILINE)
_LOCK_TIMEOUT = "SET LOCAL lock_timeout = '10s';\n"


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
            found, description = _MIGRATIONS[found]
            descriptions.append(f"schema {found}: {description}")
            statements.append(read_script(f"migrations/{found}.sql"))
        changes_format = bool(statements)
        await check_sequences(self._config, connection.fetch, in_all_rows=changes_format)
        routines = read_routines()
        names = " ".join(name for _, name in _ROUTINE.findall(routines))
        if changes_format:
            statements.insert(0, _BEFORE_MIGRATING.replace("{names}", names))
        elif meta["routines"] < ROUTINES_REVISION:
            descriptions.append(f"routines {ROUTINES_REVISION}: stored procedures are replaced")
        else:
            return SchemaPlan()
        statements.append(_ROUTINE.sub(r"CREATE OR REPLACE \1 coterie.\2", routines))
        statements.append(_GRANT_ROUTINES.replace("{names}", names))
        statements.append(f"UPDATE coterie.meta SET format = {FORMAT}, routines = {ROUTINES_REVISION};")
        sql = in_schema("".join([_LOCK_TIMEOUT, *statements]), schema)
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
