"""The method of `App` that declares the application's SQL database."""

from __future__ import annotations

from typing import TYPE_CHECKING, overload

from ..kernel.declarations import Declarations

if TYPE_CHECKING:
    from sqlalchemy import Engine, MetaData
    from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession
    from sqlalchemy.orm import Session

    from .tables import AsyncTables, Tables

__all__ = ["TablesDeclarations"]


class TablesDeclarations(Declarations):
    """The part of `App` that declares the application's SQL databases."""

    @overload
    def sqlalchemy(
        self, engine: Engine, metadata: MetaData | None = None, *, name: str = "main"
    ) -> Tables[Session]: ...
    @overload
    def sqlalchemy(
        self, engine: AsyncEngine, metadata: MetaData | None = None, *, name: str = "main"
    ) -> AsyncTables[AsyncSession]: ...
    def sqlalchemy(
        self, engine: Engine | AsyncEngine, metadata: MetaData | None = None, *, name: str = "main"
    ) -> Tables[Session] | AsyncTables[AsyncSession]:
        """Declare the database behind a SQLAlchemy engine: PostgreSQL, MySQL, MariaDB or SQLite.

            db = app.sqlalchemy(engine, Base.metadata)

        Coterie needs three small tables in that database. They are added to `metadata`, so that `create_all`
        and Alembic know about them. A node never creates these tables, and does not start without them.

        Unless the database is SQLite, the app has no default engine: name one, as in `COTERIE_ENGINE`.
        """
        from .sqlalchemy import Alchemy, add_tables  # Needs the optional `sqlalchemy` extra.
        from .tables import AsyncTables, Tables

        if metadata is not None:
            add_tables(metadata)
        connector = Alchemy(engine)
        if connector.is_async:
            return AsyncTables(self, name, connector)
        return Tables(self, name, connector)
