"""The guides' recipes that need PostgreSQL or another library. The code comes from the guides' pages."""

import re
from collections.abc import Iterator
from contextvars import ContextVar
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy as sa
import sqlmodel
from alembic.autogenerate import compare_metadata
from alembic.migration import MigrationContext
from servers import fresh_name, shared
from sqlalchemy import orm
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlmodel.ext.asyncio.session import AsyncSession

from coterie import App, RunInfo
from coterie.testing import Cluster

pytestmark = pytest.mark.ci

DOCS = Path(__file__).parents[3] / "docs"
tenant: ContextVar[str | None] = ContextVar("tenant", default=None)


def block(page: str, containing: str) -> str:
    blocks = re.findall(r"^```\w+\n(.*?)^```$", (DOCS / page).read_text(), re.DOTALL | re.MULTILINE)
    [found] = [each for each in blocks if containing in each]
    return str(found)


@pytest.fixture
def database() -> Iterator[sa.Engine]:
    """Yield a superuser's engine for a new database."""
    url = sa.make_url(shared("postgres").url).set(drivername="postgresql+psycopg")
    name = fresh_name("recipes")
    with sa.create_engine(url, poolclass=sa.NullPool, isolation_level="AUTOCOMMIT").connect() as connection:
        connection.exec_driver_sql(f"CREATE DATABASE {name}")
    engine = sa.create_engine(url.set(database=name))
    yield engine
    engine.dispose()


@pytest.mark.servers("postgres")
async def test_a_step_sees_only_the_rows_of_its_tenant(database: sa.Engine) -> None:
    role = database.url.database
    engine = sa.create_engine(database.url.set(username=role), poolclass=sa.NullPool)
    sessions = orm.sessionmaker(engine)
    app = App("invoicing")
    metadata = sa.MetaData()
    db = app.sqlalchemy(sessions, metadata)
    metadata.create_all(database)
    with database.begin() as connection:
        connection.exec_driver_sql(
            "CREATE TABLE invoices AS SELECT * FROM (VALUES ('acme', 1), ('zeta', 2)) t (tenant, number);"
            f"{block('how-to/tasks/context.md', 'CREATE POLICY')} CREATE ROLE {role} LOGIN;"
            f"GRANT ALL ON ALL TABLES IN SCHEMA public TO {role};"
            f"GRANT ALL ON ALL SEQUENCES IN SCHEMA public TO {role}"
        )
    names = {"event": sa.event, "text": sa.text, "sessions": sessions, "tenant": tenant}
    exec(block("how-to/tasks/context.md", "after_begin"), names)
    app.start_attributes("tenant")(lambda: {"tenant": tenant.get()})

    @app.around_attempt
    def restore_tenant(run: RunInfo | None) -> Iterator[None]:
        tenant.set(run.attributes.get("tenant") if run else None)
        yield

    @app.task
    @db.transaction
    def numbers(session: orm.Session) -> list[int]:
        session.commit()
        return list(session.scalars(sa.text("SELECT number FROM invoices")))

    async with Cluster(app, nodes=1, lease_s=30):
        for name, expected in {"acme": [1], "zeta": [2], None: []}.items():
            tenant.set(name)
            assert await numbers() == expected


@pytest.mark.servers("postgres")
@pytest.mark.filterwarnings("ignore:Did not recognize type")  # It is in the engine's tables.
async def test_alembic_adds_three_tables_and_leaves_the_engines_schema_alone(database: sa.Engine) -> None:
    app = App("shop")
    async with Cluster(app, nodes=1, engine=str(database.url.set(drivername="postgresql"))):
        pass
    metadata = sa.MetaData()
    app.sqlalchemy(orm.sessionmaker(database), metadata)

    def changes(**options: Any) -> set[tuple[str, str]]:
        context = MigrationContext.configure(options.pop("connection"), opts=options)
        return {(each[0], each[1].name) for each in compare_metadata(context, metadata) if "table" in each[0]}

    class Context:
        def configure(self, **options: Any) -> None:
            self.found = changes(**options)

    added = {("add_table", f"coterie_{name}") for name in ("step", "outbox", "engine")}
    with database.connect() as connection:
        assert changes(connection=connection) == added
        assert changes(connection=connection, include_schemas=True) > added, "the recipe is needed"
        context = Context()
        names = {"context": context, "connection": connection, "target_metadata": metadata}
        exec(block("how-to/data/sqlalchemy.md", "include_name"), names)
        assert context.found == added
        metadata.create_all(connection)
        assert compare_metadata(MigrationContext.configure(connection), metadata) == []


class Hero(sqlmodel.SQLModel, table=True):
    name: str = sqlmodel.Field(primary_key=True)


@pytest.mark.parametrize("is_async", [False, True])
async def test_sqlmodels_sessions_have_exec(is_async: bool, tmp_path: Path) -> None:
    engine = sa.create_engine(f"sqlite:///{tmp_path}/heroes.db", poolclass=sa.NullPool)
    sessions: Any = orm.sessionmaker(engine, class_=sqlmodel.Session)
    if is_async:
        url = engine.url.set(drivername="sqlite+aiosqlite")
        sessions = async_sessionmaker(create_async_engine(url, poolclass=sa.NullPool), class_=AsyncSession)
    app = App("heroes")
    db = app.sqlalchemy(sessions, sqlmodel.SQLModel.metadata)
    sqlmodel.SQLModel.metadata.create_all(engine)

    def plain(session: sqlmodel.Session) -> list[str]:
        session.add(Hero(name="ada"))
        session.commit()
        return list(session.exec(sqlmodel.select(Hero.name)))

    async def awaited(session: AsyncSession) -> list[str]:
        async with session.begin():
            session.add(Hero(name="ada"))
        await session.commit()
        return list(await session.exec(sqlmodel.select(Hero.name)))

    task = app.task(db.transaction(awaited if is_async else plain))
    async with Cluster(app, nodes=1, lease_s=30):
        assert await task() == ["ada"]
