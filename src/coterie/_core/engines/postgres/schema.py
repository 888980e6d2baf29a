"""Checks the server when the engine opens, and creates the schema."""

from __future__ import annotations

from ...errors import CorruptData, InvalidConfiguration, Outcome, Unavailable
from .database import PostgresDatabase
from .functions import FORMAT, SCHEMA
from .guarantees import DurabilitySettings

__all__ = ["inspect", "prepare"]

_SETTINGS = """
SELECT current_setting('server_version_num')::int AS version, current_setting('server_encoding') AS encoding,
  current_setting('fsync') AS fsync, current_setting('full_page_writes') AS full_page_writes,
  current_setting('synchronous_commit') AS synchronous_commit,
  current_setting('synchronous_standby_names') AS standbys,
  pg_is_in_recovery() AS standby, current_setting('transaction_read_only') AS read_only
"""
# Several nodes may start concurrently. The second waits for the lock and then sees the first one's tables,
# because each statement takes a new snapshot. The lock is held by the transaction, not the session, so this
# also works through a connection pooler.
_MAKE = """
BEGIN ISOLATION LEVEL READ COMMITTED;
DO $make$ BEGIN
  PERFORM pg_advisory_xact_lock({key});
  IF NOT EXISTS (SELECT FROM pg_tables WHERE schemaname = '@' AND tablename = 'meta') THEN
    IF NOT EXISTS (SELECT FROM pg_namespace WHERE nspname = '@') THEN
      CREATE SCHEMA @;
    END IF;
    EXECUTE $script${script}$script$;
  END IF;
END $make$;
COMMIT;
"""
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
    [row] = await database.query(_SETTINGS)
    if row["version"] < _MIN_SERVER_VERSION:
        raise InvalidConfiguration(f"{config.server_name} is older than 14", hint="upgrade it")
    if row["encoding"] != "UTF8":
        raise InvalidConfiguration(
            f"the database of {config.server_name} is encoded in {row['encoding']}, not in UTF8",
            hint="make one with ENCODING 'UTF8'",
        )
    if row["standby"] or row["read_only"] == "on":
        raise Unavailable(
            f"{config.server_name} takes no writes: it is a standby or read-only",
            hint="name the primary, or all hosts: postgresql://user@host1,host2/database",
            outcome=Outcome.NOT_APPLIED,
        )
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
    [[found]] = await database.query("SELECT format FROM @.meta")
    if found != FORMAT:
        raise CorruptData(
            f"the schema {config.schema} of {config.server_name} was written by another version of Coterie "
            f"(format {found}, this one knows {FORMAT})",
            hint="use that version, or name another schema; it was left as it is",
        )


def _creation_script(schema: str) -> str:
    key = int.from_bytes(schema.encode()[:6], "big")
    return _MAKE.replace("{script}", SCHEMA).replace("{key}", str(key)).replace("@", schema)
