"""The migrations of the engine's schema. Only `coterie migrate` imports this module.

The tables are those of the previous release. Functions and procedures hold no data, so they are simply
replaced by the current ones.
"""

# ruff: noqa: S608 - the statements are put together from constants

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import asyncpg

from ...errors import Outcome, PermissionDenied, Unavailable
from ...ports.engine import SchemaPlan
from .config import PostgresConfig
from .connection import connect, error_of
from .schema import check_sequences, lock_key, wrong_format
from .scripts import FORMAT, ROUTINES_REVISION, in_schema, read_routines

__all__ = ["PostgresMigrations"]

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
        if meta["format"] != FORMAT:
            raise wrong_format(self._config, meta["format"])
        await check_sequences(self._config, connection.fetch)
        if meta["routines"] >= ROUTINES_REVISION:
            return SchemaPlan()
        routines = read_routines()
        names = " ".join(name for _, name in _ROUTINE.findall(routines))
        statements = [
            _LOCK_TIMEOUT,
            _ROUTINE.sub(r"CREATE OR REPLACE \1 coterie.\2", routines),
            _GRANT_ROUTINES.replace("{names}", names),
            f"UPDATE coterie.meta SET routines = {ROUTINES_REVISION};",
        ]
        description = f"routines {ROUTINES_REVISION}: stored procedures are replaced"
        return SchemaPlan((description,), in_schema("".join(statements), schema))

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
