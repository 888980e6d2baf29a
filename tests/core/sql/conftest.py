"""An empty database of each kind for each test; on PostgreSQL, an empty schema."""

from __future__ import annotations

import subprocess
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest
import sqlalchemy as sa
from free_ports import free_ports
from requirements import program
from servers import fresh_name, shared

POSTGRES = pytest.mark.servers("postgres")
DRIVERS = [
    "sqlite+pysqlite",
    "sqlite+aiosqlite",
    *(pytest.param(f"postgresql+{each}", marks=POSTGRES) for each in ("psycopg", "psycopg2", "asyncpg")),
    *(pytest.param(f"mysql+{each}", marks=pytest.mark.exhaustive) for each in ("pymysql", "aiomysql")),
]


@pytest.fixture(scope="module")
def mysql(tmp_path_factory: pytest.TempPathFactory) -> Iterator[sa.URL]:
    """MariaDB as it comes, with Latin-1. Without accounts, it starts in an empty folder."""
    folder, port = tmp_path_factory.mktemp("mariadb"), free_ports(1)
    command = [program("mariadbd"), "--no-defaults", f"--datadir={folder}", "--socket=socket", "--user=root"]
    command += [
        "--bind-address=127.0.0.1",
        f"--port={port}",
        "--skip-grant-tables",
        "--innodb-log-file-size=8M",
    ]
    url = sa.make_url(f"mysql+pymysql://root@127.0.0.1:{port}")
    with subprocess.Popen(command) as server:
        try:
            while not _answers(url):
                assert server.poll() is None, "MariaDB has ended"
                time.sleep(0.05)
            yield url
        finally:
            server.kill()


def _answers(url: sa.URL) -> bool:
    with suppress(sa.exc.OperationalError), sa.create_engine(url, poolclass=sa.NullPool).connect():
        return True
    return False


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
