"""How an app declares the team's own tables."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, overload

from ...kernel import Declarations
from .tables import AsyncTables, Tables

if TYPE_CHECKING:
    from sqlalchemy import Engine, MetaData
    from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession
    from sqlalchemy.orm import Session

__all__ = ["TablesDeclarations"]


class TablesDeclarations(Declarations):
    """The method of an app that declares a database of the team."""

    @overload
    def sqlalchemy(
        self, engine: Engine, metadata: MetaData | None = None, *, name: str = "main"
    ) -> Tables[Session]: ...
    @overload
    def sqlalchemy(
        self, engine: AsyncEngine, metadata: MetaData | None = None, *, name: str = "main"
    ) -> AsyncTables[AsyncSession]: ...
    def sqlalchemy(self, engine: Any, metadata: Any = None, *, name: str = "main") -> Any:
        """Declare the database that an engine of SQLAlchemy leads to: PostgreSQL, MySQL, MariaDB or SQLite.

            db = app.sqlalchemy(engine, Base.metadata)

        It needs two small tables of Coterie. They are added to `metadata`, so that `create_all` and Alembic
        know them. A node never creates them, and does not start without them.
        """
        from .sqlalchemy import Alchemy, add_tables  # It needs the extra `sqlalchemy`.

        if metadata is not None:
            add_tables(metadata)
        connector = Alchemy(engine)
        return (AsyncTables if connector.is_async else Tables)(self, name, connector)
