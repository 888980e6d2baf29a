"""Checks the server when the engine opens, and creates the schema."""

from collections.abc import Awaitable, Callable, Mapping
from typing import Any

from ...errors import CorruptData, InvalidConfiguration
from ...ports.engine import format_hint
from .config import PostgresConfig
from .database import PostgresDatabase
from .guarantees import DurabilitySettings
from .scripts import FORMAT, MIN_ROUTINES_REVISION, in_schema, read_routines, read_script

_SETTINGS = """
SELECT current_setting('server_version_num')::int AS version, current_setting('server_encoding') AS encoding,
  current_setting('fsync') AS fsync, current_setting('full_page_writes') AS full_page_writes,
  current_setting('synchronous_commit') AS synchronous_commit,
  current_setting('synchronous_standby_names') AS standbys,
  current_setting('max_locks_per_transaction')::int * current_setting('max_connections')::int AS locks,
  EXISTS (SELECT FROM pg_get_keywords() WHERE word = $1 AND catcode IN ('R', 'T')) AS is_schema_reserved
"""
# Several nodes may start concurrently. The second waits for the lock and then sees the first one's tables,
# because each statement takes a new snapshot. The lock is held by the transaction, not the session, so this
# also works through a connection pooler.
_MAKE = """
BEGIN ISOLATION LEVEL READ COMMITTED;
DO $make$ BEGIN
  PERFORM pg_advisory_xact_lock({key});
  IF NOT EXISTS (SELECT FROM pg_tables WHERE schemaname = 'coterie' AND tablename = 'meta') THEN
    EXECUTE $script${script}$script$;
  END IF;
END $make$;
COMMIT;
"""
# The last pages of a table tend to have its newest rows, and can be read without scanning it.
_NEWEST_VERSION = """(SELECT max(version) FROM (SELECT version FROM coterie.{table}
  WHERE ctid > (SELECT format('(%s,0)', greatest(pg_relation_size('coterie.{table}') / 8192 - 16, 0))::tid)
  LIMIT 5000) AS sample)"""
_SEQUENCES_BEHIND = f"""
SELECT name FROM (VALUES
    ('coterie.version', greatest(
      {_NEWEST_VERSION.format(table="kv")}, {_NEWEST_VERSION.format(table="run_rows")})),
    ('coterie.lease', (SELECT max(id) FROM coterie.leases)),
    ('coterie.topics_id_seq', (SELECT max(id) FROM coterie.topics))) AS used (name, highest)
  WHERE CASE WHEN has_sequence_privilege(name, 'USAGE, SELECT')
    THEN highest > coalesce(pg_sequence_last_value(name::regclass), 0) END
"""  # noqa: S608 - constants
# The transaction IDs of a restored dump may be in this server's future. Watches would repeat those changes.
_FUTURE_CHANGES = "FROM coterie.changes WHERE xid >= pg_snapshot_xmax(pg_current_snapshot())"
_FUTURE_MARKS = "FROM coterie.marks WHERE pg_snapshot_xmax(seen) > pg_snapshot_xmax(pg_current_snapshot())"
_SHARERS_OF_LOCKS = 6
"""All sessions share one table of locks. This many of our transactions fit into it at once."""
_MIN_SERVER_VERSION = 140_000
_LOOKALIKES = {"CockroachDB": "CockroachDB", "-YB-": "YugabyteDB"}
"""Servers that imitate PostgreSQL's protocol and version, keyed by a substring of their `version()`."""


async def inspect(database: PostgresDatabase, deadline: float) -> DurabilitySettings:
    """Connect, check the server, and return its settings.

    Raises `InvalidConfiguration`, and `Unavailable` for a standby.
    """
    config = database.config
    await database.pool.connect(deadline)  # No retry: the first attempt gives the most precise error.
    [[version]] = await database.query("SELECT version()")  # Separate: lookalikes may lack the settings.
    for mark, name in _LOOKALIKES.items():
        if mark in version:
            raise InvalidConfiguration(
                f"{config.server_name} is {name}. The engine needs PostgreSQL's own transaction ids and "
                "snapshots, advisory locks, and sequences that rise in order, or it may lose updates",
                hint="use PostgreSQL itself, or another engine",
            )
    [row] = await database.query(_SETTINGS, config.schema)
    if row["version"] < _MIN_SERVER_VERSION:
        raise InvalidConfiguration(f"{config.server_name} must run PostgreSQL 14 or newer", hint="upgrade it")
    if row["encoding"] != "UTF8":
        raise InvalidConfiguration(
            f"the database of {config.server_name} is encoded in {row['encoding']}, not in UTF8",
            hint="create the database with ENCODING 'UTF8'",
        )
    if row["is_schema_reserved"] or config.schema.startswith("pg_"):
        raise InvalidConfiguration(
            f"PostgreSQL reserves the name {config.schema!r}, so the engine's schema cannot have it",
            hint="choose another with ?schema=",
        )
    database.max_locks = row["locks"] // _SHARERS_OF_LOCKS
    return DurabilitySettings(
        fsync=row["fsync"],
        full_page_writes=row["full_page_writes"],
        synchronous_commit=row["synchronous_commit"],
        synchronous_standby_names=row["standbys"],
    )


async def prepare(database: PostgresDatabase, deadline: float) -> None:
    """Create the schema if there is none. Raises `CorruptData` if it has another format."""
    config = database.config
    [[made]] = await database.query("SELECT to_regclass($1) IS NOT NULL", f"{config.schema}.meta")
    if not made:
        await database.execute(_creation_script(config.schema), deadline)
    [meta] = await database.query("SELECT * FROM coterie.meta")
    check_format(config, meta)
    if meta["routines"] < MIN_ROUTINES_REVISION:
        raise CorruptData(
            f"the stored procedures in the schema {config.schema} of {config.server_name} must have at least "
            f"revision {MIN_ROUTINES_REVISION}, but have revision {meta['routines']}. Nothing was changed",
            hint="run `coterie migrate TARGET`",
        )
    [[was_restored]] = await database.query(
        f"SELECT EXISTS (SELECT {_FUTURE_CHANGES} UNION ALL SELECT {_FUTURE_MARKS})"
    )
    if was_restored:
        script = f"DELETE {_FUTURE_CHANGES}; DELETE {_FUTURE_MARKS}"
        await database.execute(in_schema(script, config.schema), deadline)


def check_format(config: PostgresConfig, meta: Mapping[str, int]) -> None:
    """Raise `CorruptData` if the row of `meta` shows a schema that this release cannot even migrate."""
    if meta["format"] != FORMAT:
        schema = f"the schema {config.schema} of {config.server_name}"
        raise CorruptData(
            f"{schema} was written by another version of Coterie (format {meta['format']}, "
            f"this version reads format {FORMAT}). Nothing was changed",
            hint=format_hint(meta["format"], current=FORMAT, of_0_2=6),
        )


async def check_sequences(config: PostgresConfig, fetch: Callable[[str], Awaitable[list[Any]]]) -> None:
    """Raise `CorruptData` if a sequence would repeat a number that is in a sample of its table.

    Logical replication copies no sequences. Repeated versions would let outdated writes pass their checks.
    """
    behind = await fetch(in_schema(_SEQUENCES_BEHIND, config.schema))
    if behind:
        raise CorruptData(
            f"these sequences of {config.server_name} are behind their tables: "
            f"{', '.join(name for [name] in behind)}. Nothing was changed",
            hint="after logical replication, copy their final values from the old server with setval()",
        )


def lock_key(schema: str) -> int:
    """Return the key of the advisory lock under which a schema is created or migrated."""
    return int.from_bytes(schema.encode()[:6], "big")


def _creation_script(schema: str) -> str:
    script = read_script("tables.sql") + read_routines()
    return in_schema(_MAKE.format(key=lock_key(schema), script=script), schema)
