"""An empty database of each kind, for each test."""

from __future__ import annotations

import shutil
import subprocess
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from uuid import uuid4

import pytest
import sqlalchemy as sa
from free_ports import free_ports

from coterie.kernel.synchronous.presence import own_loop
from coterie.testing import lab

POSTGRES = pytest.mark.servers("postgres")
DRIVERS = [
    "sqlite+pysqlite",
    "sqlite+aiosqlite",
    *(pytest.param(f"postgresql+{each}", marks=POSTGRES) for each in ("psycopg", "psycopg2", "asyncpg")),
    *(pytest.param(f"mysql+{each}", marks=pytest.mark.engines) for each in ("pymysql", "aiomysql")),
]


@pytest.fixture(scope="module")
def postgresql() -> Iterator[sa.URL]:
    """An `async` fixture would start a server for each test."""
    with own_loop(lab.start("postgres")) as (server, _):
        yield sa.make_url(server.url).set(drivername="postgresql+psycopg", query={})


@pytest.fixture(scope="module")
def mysql(tmp_path_factory: pytest.TempPathFactory) -> Iterator[sa.URL]:
    """MariaDB as it comes, with Latin-1. Without accounts, it starts in an empty folder."""
    program = shutil.which("mariadbd") or shutil.which("mariadbd", path="/usr/sbin")
    assert program, "MariaDB is missing: apt-get install --no-install-recommends mariadb-server-core"
    folder, port = tmp_path_factory.mktemp("mariadb"), free_ports(1)
    command = [program, "--no-defaults", f"--datadir={folder}", "--socket=socket", "--user=root"]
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
