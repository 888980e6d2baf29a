"""The method of `App` that declares the application's SQL database."""

from typing import Any, overload

lazy from sqlalchemy import Engine, MetaData
lazy from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession, async_scoped_session, async_sessionmaker
lazy from sqlalchemy.orm import Session, scoped_session, sessionmaker

from ..kernel.declarations import Declarations
lazy from .sqlalchemy import Alchemy, add_tables
lazy from .tables import AsyncTables, Tables


class TablesDeclarations(Declarations):
    """The part of `App` that declares the application's SQL databases."""

    @overload
    def sqlalchemy[S: Session](
        self,
        sessions: sessionmaker[S] | scoped_session[S],
        metadata: MetaData | None = None,
        *,
        name: str = "main",
    ) -> Tables[S]: ...
    @overload
    def sqlalchemy[A: AsyncSession](
        self,
        sessions: async_sessionmaker[A] | async_scoped_session[A],
        metadata: MetaData | None = None,
        *,
        name: str = "main",
    ) -> AsyncTables[A]: ...
    @overload
    def sqlalchemy(
        self, sessions: Engine, metadata: MetaData | None = None, *, name: str = "main"
    ) -> Tables[Session]: ...
    @overload
    def sqlalchemy(
        self, sessions: AsyncEngine, metadata: MetaData | None = None, *, name: str = "main"
    ) -> AsyncTables[AsyncSession]: ...
    def sqlalchemy(
        self, sessions: object, metadata: MetaData | None = None, *, name: str = "main"
    ) -> Tables[Any] | AsyncTables[Any]:
        """Declare the application's database: PostgreSQL, MySQL, MariaDB or SQLite.

            db = app.sqlalchemy(SessionLocal, Base.metadata)

        Unless the database is SQLite, the app has no default engine: name one, as in `COTERIE_ENGINE`.

        Args:
            sessions: The application's session factory: a `sessionmaker`, an `async_sessionmaker`, a scoped
                session, or Flask-SQLAlchemy's `db.session`. Transactions use its class, options and
                listeners. It may be bound to an engine later. An engine alone gives plain sessions.
            metadata: Gets Coterie's three small tables, so that `create_all` and Alembic know about them. A
                node never creates these tables, and does not start without them.
            name: Distinguishes the databases of an app that has several.
        """
        if metadata is not None:
            add_tables(metadata)
        connector = Alchemy(sessions)
        if connector.is_async:
            return AsyncTables(self, name, connector)
        return Tables(self, name, connector)
