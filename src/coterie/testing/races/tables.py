"""Describes and reads tables with the database's own catalog, so that raw SQL counts like that of an ORM."""

import enum
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import NamedTuple

from .database import Result

type Rows = dict[str, dict[str, object]]
"""The rows of a table by their primary key as text. Each has its values by column name."""


class Kind(enum.Enum):
    """What a column holds, which decides how its values are compared."""

    BOOLEAN = enum.auto()
    CHOICE = enum.auto()
    NUMBER = enum.auto()
    TEXT = enum.auto()
    TIME = enum.auto()
    OTHER = enum.auto()


class Column(NamedTuple):
    """A column that is not generated. For a foreign key, `parent` and `parent_column` name its target."""

    name: str
    kind: Kind
    is_key: bool
    parent: str | None
    parent_column: str | None


@dataclass(frozen=True)
class Table:
    """A table. `name` is in lowercase, and `sql` is the name for statements."""

    name: str
    sql: str
    columns: tuple[Column, ...] = field(compare=False)
    key_sql: str
    """An expression for the primary key as text, or an empty string."""
    is_plain: bool
    """Whether the table has a primary key, no triggers, and no namesake in another schema."""


_POSTGRES_TABLES = """
SELECT oid::int8, oid::regclass::text,
  relhasrules OR EXISTS (SELECT FROM pg_trigger WHERE tgrelid = c.oid AND NOT tgisinternal)
FROM pg_class c WHERE lower(relname) = {name} AND relkind IN ('r', 'p') ORDER BY pg_table_is_visible(oid) DESC
"""
_POSTGRES_COLUMNS = """
SELECT DISTINCT ON (a.attnum) a.attname::text,
  (SELECT CASE typcategory WHEN 'E' THEN 'enum' WHEN 'A' THEN 'json' ELSE typname::text END
    FROM pg_type WHERE oid = a.atttypid),
  EXISTS (SELECT FROM pg_constraint
    WHERE conrelid = a.attrelid AND contype = 'p' AND a.attnum = ANY (conkey)),
  (SELECT lower(relname) FROM pg_class WHERE oid = f.confrelid),
  (SELECT attname::text FROM pg_attribute
    WHERE attrelid = f.confrelid AND attnum = f.confkey[array_position(f.conkey, a.attnum)])
FROM pg_attribute a
  LEFT JOIN pg_constraint f ON f.conrelid = a.attrelid AND f.contype = 'f' AND a.attnum = ANY (f.conkey)
WHERE a.attrelid = {table} AND a.attnum > 0 AND NOT a.attisdropped AND a.attgenerated = ''
ORDER BY a.attnum
"""
_SQLITE_TABLES = """
SELECT name, '"' || name || '"',
  EXISTS (SELECT 1 FROM sqlite_master WHERE type = 'trigger' AND lower(tbl_name) = {name})
FROM sqlite_master WHERE type = 'table' AND lower(name) = {name}
"""
_SQLITE_COLUMNS = """
SELECT c.name, lower(c.type), c.pk > 0, lower(f."table"),
  coalesce(f."to", (SELECT name FROM pragma_table_info(f."table") WHERE pk = f.seq + 1))
FROM pragma_table_info({table}) c LEFT JOIN pragma_foreign_key_list({table}) f ON f."from" = c.name
GROUP BY c.cid
"""
_KINDS = {
    Kind.BOOLEAN: ("bool",),
    Kind.CHOICE: ("enum",),
    Kind.TIME: ("date", "time", "interval"),
    Kind.NUMBER: ("int", "numeric", "decimal", "real", "float", "double"),
    Kind.TEXT: ("char", "text", "json"),
}
"""The parts of type names that stand for each kind. The first match wins."""


def literal(text: object) -> str:
    """Return a SQL string. Parameters would need another placeholder for each driver."""
    return "'{}'".format(str(text).replace("'", "''"))


def _kind_of(type_name: str) -> Kind:
    for kind, parts in _KINDS.items():
        if any(part in type_name for part in parts):
            return kind
    return Kind.OTHER


class Catalog:
    """The tables of the test's database, as a fork sees them."""

    def __init__(self, execute: Callable[[str], Result], vendor: str) -> None:
        self.execute: Callable[[str], Result] = execute
        self.is_sqlite: bool = vendor == "sqlite"
        self._tables: dict[str, Table | None] = {}

    def table(self, name: str) -> Table | None:
        """Return the table with this lowercase name, or None if there is none, as for a view."""
        if name not in self._tables:
            self._tables[name] = self._describe(name)
        return self._tables[name]

    def _describe(self, name: str) -> Table | None:
        find = _SQLITE_TABLES if self.is_sqlite else _POSTGRES_TABLES
        found = self.execute(find.format(name=literal(name))).rows
        if not found:
            return None
        id_, sql, has_triggers = found[0]
        describe = _SQLITE_COLUMNS if self.is_sqlite else _POSTGRES_COLUMNS
        rows = self.execute(describe.format(table=literal(id_))).rows
        columns = tuple(Column(column, _kind_of(type_name), *rest) for column, type_name, *rest in rows)
        as_text = 'quote("{}")' if self.is_sqlite else '"{}"::text'
        key_sql = " || ', ' || ".join(as_text.format(each.name) for each in columns if each.is_key)
        is_plain = bool(key_sql) and not has_triggers and len(found) == 1
        return Table(name, sql, columns, key_sql, is_plain)

    def rows(self, table: Table) -> Rows:
        """Read a whole table. Without a primary key, a row is identified by its values."""
        names = [each.name for each in table.columns]
        quoted = ", ".join(f'"{name}"' for name in names)
        rows = {}
        copies: Counter[str] = Counter()
        for key, *values in self.execute(f"SELECT {table.key_sql or 'NULL'}, {quoted} FROM {table.sql}").rows:
            row = dict(zip(names, values, strict=True))
            if key is None:
                copies[str(values)] += 1
                rows[f"{values} #{copies[str(values)]}"] = row
            else:
                rows[key] = row
        return rows
