"""Tells `coterie migrate` whether a SQLite engine exists, without creating its file."""

from collections.abc import Callable

from ...ports.engine import SchemaPlan
from ...ports.store import Entry
from .config import SqliteConfig


class SqliteMigrations:
    """Implements `SchemaMigrations`. The tables have never changed."""

    def __init__(self, url: str) -> None:
        self._path = SqliteConfig.from_url(url).path

    async def plan(self) -> SchemaPlan:
        return SchemaPlan(is_empty=not self._path.exists())

    async def read(self, prefix: str) -> list[Entry]:
        raise NotImplementedError  # No migration is ever pending.

    async def apply(self, report: Callable[[str], object]) -> None:
        """Do nothing, because no migration is ever pending."""
