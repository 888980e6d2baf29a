"""Where a database lives: what a failover keeps, and a copy or another database does not."""

from collections.abc import Sequence
from typing import Any, Protocol, runtime_checkable

import msgspec

POSTGRES_PLACE = """
SELECT CAST(oid AS bigint), CAST(CAST('{table}' AS regclass) AS bigint),
  CAST(current_setting('server_version_num') AS integer) / 10000,
  has_function_privilege('pg_control_system()', 'EXECUTE')
FROM pg_database WHERE datname = current_database()
"""
"""Reads the row for `Place.on_postgres`. Its last column says whether the role may run `POSTGRES_SYSTEM`."""
POSTGRES_SYSTEM = "SELECT system_identifier FROM pg_control_system()"


class Place(msgspec.Struct, frozen=True, kw_only=True):
    """The facts that tell a database from others. Those that its kind of server lacks are None."""

    id: str | None = None
    """A random id that Coterie has stored in one of the application's databases."""
    database: int | str | None = None
    """The database's OID on PostgreSQL, and its name on MySQL."""
    table: int | None = None
    """The OID of one of Coterie's tables. A restore creates the table again, with another OID."""
    major: int | None = None
    """PostgreSQL's major version."""
    system: int | None = None
    """PostgreSQL's system identifier, which replicas share. None if the role may not read it."""

    @classmethod
    def on_postgres(cls, row: Sequence[Any], system: int | None, id_: str | None = None) -> Place:
        """Return the place that the results of `POSTGRES_PLACE` and `POSTGRES_SYSTEM` describe."""
        return cls(id=id_, database=row[0], table=row[1], major=row[2], system=system)

    def continues(self, recorded: Place) -> bool:
        """Return whether this is the database that was at `recorded`, perhaps after a failover or upgrade."""
        if (self.id, self.database, self.table) != (recorded.id, recorded.database, recorded.table):
            return False
        if self.major != recorded.major:  # pg_upgrade keeps the OIDs, in a new system.
            return (self.major or 0) > (recorded.major or 0)
        return self.system is None or recorded.system in {None, self.system}

    def adds_to(self, recorded: Place) -> bool:
        """Return whether this place, which continues `recorded`, has newer or more facts."""
        return self.major != recorded.major or self.system not in {None, recorded.system}

    def __str__(self) -> str:
        facts = {
            "PostgreSQL": self.major,
            "system": self.system,
            "database": self.database,
            "table": self.table,
            "id": self.id and self.id[:8],
        }
        return ", ".join(f"{name} {value}" for name, value in facts.items() if value) or "no id"


@runtime_checkable
class HasPlace(Protocol):
    """An `Engine` whose server can tell a database from a copy of it."""

    async def place(self) -> Place:
        """Return where the engine's data lives. Raises `Unavailable`."""
        ...
