"""Where a database lives: what a failover keeps, and a copy or another database does not."""

from collections.abc import Sequence
from typing import Any, Protocol, runtime_checkable

import msgspec
from msgspec.structs import replace

POSTGRES_PLACE = """
SELECT CAST(oid AS bigint), CAST(CAST('{table}' AS regclass) AS bigint),
  CAST(current_setting('server_version_num') AS integer) / 10000,
  concat(current_setting('recovery_target'), current_setting('recovery_target_time'),
    current_setting('recovery_target_name'), current_setting('recovery_target_lsn'),
    current_setting('recovery_target_xid')),
  concat(host(inet_server_addr()), ' port ', current_setting('port'), ' ', datname),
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
    recovery_target: str | None = None
    """The point in time to which PostgreSQL's settings restore it, or else an empty string.

    A standby that had one would have stopped there, so no failover leads to a new target.
    """
    address: str | None = None
    """Where one of the application's databases was last seen. It matters only once the id is gone."""

    @classmethod
    def on_postgres(cls, row: Sequence[Any], system: int | None, id_: str | None = None) -> Place:
        """Return the place that the results of `POSTGRES_PLACE` and `POSTGRES_SYSTEM` describe."""
        database, table, major, recovery_target, address, _ = row
        return cls(
            id=id_,
            database=database,
            table=table,
            major=major,
            system=system,
            recovery_target=recovery_target,
            address=address,
        )

    def continues(self, recorded: Place) -> bool:
        """Return whether this is the database that was at `recorded`, perhaps after a failover or upgrade."""
        if (self.id, self.database, self.table) != (recorded.id, recorded.database, recorded.table):
            return False
        if self.recovery_target and recorded.recovery_target not in {None, self.recovery_target}:
            return False
        if self.major != recorded.major:  # pg_upgrade keeps the OIDs, in a new system.
            return (self.major or 0) > (recorded.major or 0)
        return self.system is None or recorded.system in {None, self.system}

    def was_emptied(self, recorded: Place) -> bool:
        """Return whether this is the database at `recorded`, whose rows were all deleted, including its id.

        Without OIDs, a database that was created again at the same address looks like that too.
        """
        return self._has_no_id_at(recorded) and replace(self, id=recorded.id).continues(recorded)

    def was_recreated(self, recorded: Place) -> bool:
        """Return whether this is a new database, with the name of that at `recorded`, and on its server."""
        return self._has_no_id_at(recorded) and self.system is not None and self.system == recorded.system

    def _has_no_id_at(self, recorded: Place) -> bool:
        return self.id is None and self.address is not None and self.address == recorded.address

    def updated(self, recorded: Place) -> Place:
        """Return `recorded`, which this place continues, with the facts that are known now."""
        if self.system is None and self.major == recorded.major:
            return replace(self, system=recorded.system)
        return self

    def __str__(self) -> str:
        facts = {
            "PostgreSQL": self.major,
            "system": self.system,
            "database": self.database,
            "table": self.table,
            "restored to": self.recovery_target,
            "id": self.id and self.id[:8],
        }
        return ", ".join(f"{name} {value}" for name, value in facts.items() if value) or "no id"


@runtime_checkable
class HasPlace(Protocol):
    """An `Engine` whose server can tell a database from a copy of it."""

    async def place(self) -> Place:
        """Return where the engine's data lives. Raises `Unavailable`."""
        ...

    def stay_at(self, place: Place, record_key: str) -> None:
        """Refuse all writes once the data is replaced, as by a restore, and report that to `on_refusal`.

        Writes continue once the record of the place, which the Store has under `record_key`, agrees.
        """
        ...
