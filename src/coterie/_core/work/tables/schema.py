"""Coterie's two tables in the team's database. The team creates them; a node only checks them."""

from __future__ import annotations

from typing import Literal, NamedTuple

from ...errors import InvalidConfiguration
from .connector import Connector

__all__ = ["TABLES", "Column", "check_tables", "listed"]


class Column(NamedTuple):
    """A column. The first one of a table is its primary key."""

    name: str
    type: Literal["serial", "integer", "name", "text", "bytes"]
    """An integer has 64 bits, and a name up to 150 characters. Texts and bytes may be null."""
    is_indexed: bool = False


TABLES: dict[str, tuple[Column, ...]] = {
    "coterie_step": (
        Column("step_key", "name"),
        Column("source", "name"),  # The app, and its name for the database.
        Column("owner", "text"),  # The record is needed while the engine has a key with this prefix.
        Column("result", "bytes"),
        Column("failure", "bytes"),  # The step was given up with this error, and must never commit.
        Column("check_at", "integer", is_indexed=True),  # When to look for the owner, in seconds since 1970.
    ),
    "coterie_outbox": (
        Column("id", "serial"),
        Column("source", "name"),
        Column("token", "name"),  # Random, since ids may be used again.
        Column("lane", "name"),  # The rows with the same one keep their order.
        Column("subject", "text"),  # For people: what the row does.
        Column("body", "bytes"),
        Column("error", "text"),  # Why it could not be applied.
        Column("retry_at", "integer", is_indexed=True),
    ),
}


def check_tables(connector: Connector) -> None:
    """Raise `InvalidConfiguration` unless the database has the tables of this version."""
    with connector.connected() as sql, connector.needing_tables():
        for table, columns in TABLES.items():
            found = set(sql.execute(f"SELECT * FROM {table} WHERE 1 = 0").columns)
            if missing := {each.name for each in columns} - found:
                raise InvalidConfiguration(f"{table} lacks the column {min(missing)}", hint=connector.remedy)
            if unknown := found - {each.name for each in columns}:
                raise InvalidConfiguration(
                    f"{table} has the column {min(unknown)}, so it is of a newer Coterie",
                    hint="upgrade Coterie",
                )


def listed(values: list[str]) -> str:
    """Return keys or tokens as a list in SQL. Those with anything but letters and digits are left out."""
    return "({})".format(
        ", ".join(f"'{each}'" for each in values if each.isascii() and each.isalnum()) or "''"
    )
