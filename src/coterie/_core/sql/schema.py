"""Coterie's tables in the application's database. The application creates them; a node checks them."""

from typing import Literal, NamedTuple

from ..errors import InvalidConfiguration
from .connector import Connector


class Column(NamedTuple):
    """A column definition. The first column of a table is its primary key."""

    name: str
    type: Literal["serial", "integer", "name", "text", "bytes"]
    """An `integer` has 64 bits, and a `name` up to 150 characters. `text` and `bytes` are nullable."""
    is_indexed: bool = False


TABLES: dict[str, tuple[Column, ...]] = {
    "coterie_step": (
        Column("step_key", "name"),
        Column("source", "name"),  # The app's name, and the app's name for this database.
        Column("owner", "text"),  # The record is needed while the Store has a key with this prefix.
        Column("result", "bytes"),
        Column("failure", "bytes"),  # The step was abandoned with this error, and must never commit.
        # When to check whether the owner still exists, in seconds since 1970.
        Column("check_at", "integer", is_indexed=True),
    ),
    "coterie_outbox": (
        Column("id", "serial"),
        Column("source", "name"),
        Column("token", "name"),  # Random, because the database may reuse ids.
        Column("lane", "name"),  # Rows with the same lane keep their order.
        Column("subject", "text"),  # A human-readable description of the row's action.
        Column("body", "bytes"),
        Column("error", "text"),  # Why the row could not be applied.
        Column("retry_at", "integer", is_indexed=True),
    ),
    "coterie_engine": (
        Column("source", "name"),
        Column("engine_id", "name"),  # The identity of the engine that drains this source's outbox.
        Column("url", "text"),  # Without secrets, and only for messages.
    ),
}


def check_tables(connector: Connector) -> None:
    """Raise `InvalidConfiguration` unless the database has the tables that this Coterie version expects."""
    with connector.connected() as sql, connector.needing_tables():
        for table, columns in TABLES.items():
            found = set(sql.execute(f"SELECT * FROM {table} WHERE 1 = 0").columns)
            if missing := {each.name for each in columns} - found:
                raise InvalidConfiguration(
                    f"the table {table} has no column {min(missing)}", hint=connector.remedy
                )
            if unknown := found - {each.name for each in columns}:
                raise InvalidConfiguration(
                    f"the table {table} has the column {min(unknown)}, so it belongs to a newer Coterie",
                    hint="upgrade Coterie",
                )


def listed(values: list[str]) -> str:
    """Format keys or tokens as a list for SQL's `IN`. Values that are not ASCII alphanumeric are omitted."""
    return "({})".format(
        ", ".join(f"'{each}'" for each in values if each.isascii() and each.isalnum()) or "''"
    )
