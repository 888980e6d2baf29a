"""An empty database of each kind for each test; on PostgreSQL, an empty schema."""

from collections.abc import Iterator
from pathlib import Path

import pytest
import sqlalchemy as sa
from core.sql.mariadb_server import mariadb
from servers import fresh_name, shared

POSTGRES = pytest.mark.servers("postgres")
DRIVERS = [
    "sqlite+pysqlite",
    "sqlite+aiosqlite",
    *(pytest.param(f"postgresql+{each}", marks=POSTGRES) for each in ("psycopg", "psycopg2", "asyncpg")),
    *(pytest.param(f"mysql+{each}", marks=pytest.mark.nightly) for each in ("pymysql", "aiomysql")),
]


@pytest.fixture(scope="module")
def mysql(tmp_path_factory: pytest.TempPathFactory) -> Iterator[sa.URL]:
    with mariadb(tmp_path_factory.mktemp("mariadb")) as url:
        yield url


@pytest.fixture(params=DRIVERS)
def urls(request: pytest.FixtureRequest, tmp_path: Path) -> tuple[sa.URL, sa.URL]:
    """The database through the driver under test, and through a synchronous one."""
    name = fresh_name("shop")
    if request.param.startswith("sqlite"):
        url = sa.make_url(f"sqlite:///{tmp_path}/shop.db")
    elif request.param.startswith("postgresql"):
        server = sa.make_url(shared("postgres").url).set(drivername="postgresql+psycopg", query={})
        # A role uses the schema of its own name by default, so no driver has to be told about the schema.
        _execute(server, f"CREATE ROLE {name} SUPERUSER LOGIN; CREATE SCHEMA AUTHORIZATION {name}")
        url = server.set(username=name)
    else:
        server = request.getfixturevalue("mysql")
        _execute(server, f"CREATE DATABASE {name}")
        url = server.set(database=name)
    return url.set(drivername=request.param), url


def _execute(server: sa.URL, statement: str) -> None:
    with sa.create_engine(
        server, poolclass=sa.NullPool, isolation_level="AUTOCOMMIT"
    ).connect() as connection:
        connection.execute(sa.text(statement))
