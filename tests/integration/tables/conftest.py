"""An empty database of each kind, for each test."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path
from uuid import uuid4

import pytest
import pytest_asyncio
import sqlalchemy as sa

from coterie.testing import lab

POSTGRES = pytest.mark.servers("postgres")
DRIVERS = [
    "sqlite+pysqlite",
    "sqlite+aiosqlite",
    *(pytest.param(f"postgresql+{each}", marks=POSTGRES) for each in ("psycopg", "psycopg2", "asyncpg")),
]


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def postgresql() -> AsyncIterator[sa.URL]:
    async with lab.start("postgres") as server:
        yield sa.make_url(server.url).set(drivername="postgresql+psycopg", query={})


@pytest.fixture(params=DRIVERS)
def urls(request: pytest.FixtureRequest, tmp_path: Path) -> tuple[sa.URL, sa.URL]:
    """The database through the driver under test, and through a synchronous one."""
    if request.param.startswith("sqlite"):
        url = sa.make_url(f"sqlite:///{tmp_path}/shop.db")
    else:
        server: sa.URL = request.getfixturevalue(request.param.partition("+")[0])
        url, engine = (
            server.set(database=f"shop{uuid4().hex}"),
            sa.create_engine(server, poolclass=sa.NullPool),
        )
        with engine.connect().execution_options(isolation_level="AUTOCOMMIT") as connection:
            connection.execute(sa.text(f"CREATE DATABASE {url.database}"))
    return url.set(drivername=request.param), url
