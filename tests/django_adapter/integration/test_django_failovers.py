"""A Django project's node meets failovers in which the old server closes nothing."""

import asyncio
import os
import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
import sqlalchemy as sa
from core.sql.mariadb_server import mariadb
from lab import servers as lab

pytestmark = [pytest.mark.nightly, pytest.mark.servers("postgres")]

SETTINGS = """
import os, sys

if os.environ["DRIVER"] == "psycopg2":
    sys.modules["psycopg"] = None
PORTS = os.environ["PORTS"]
SECRET_KEY = "test"
INSTALLED_APPS = ["mysite", "coterie.django"]
DATABASES = {"default": {
    "ENGINE": "django.db.backends.postgresql", "NAME": "coterie", "USER": "postgres",
    "HOST": ",".join("127.0.0.1" for _ in PORTS.split(",")), "PORT": PORTS,
    "CONN_MAX_AGE": 600, "CONN_HEALTH_CHECKS": True,
}}
if os.environ["DRIVER"] == "pool":
    DATABASES["default"] |= {"CONN_MAX_AGE": 0, "OPTIONS": {"pool": {"min_size": 40}}}
if os.environ["DRIVER"] in {"pymysql", "own backend"}:
    __import__("pymysql").install_as_MySQLdb()
    DATABASES["default"] |= {"ENGINE": "django.db.backends.mysql", "USER": "root"}
    os.environ["COTERIE_ENGINE"] = "sqlite:///engine.db"
if os.environ["DRIVER"] == "own backend":
    DATABASES["default"]["ENGINE"] = "mysite"
"""
BACKEND = """
from django.db.backends.mysql import base

class DatabaseWrapper(base.DatabaseWrapper):
    def get_new_connection(self, conn_params):
        # Like a pool, it returns a connection that wraps the driver's.
        return Pooled(super().get_new_connection(conn_params))

class Pooled:
    def __init__(self, driver):
        self.driver = driver

    def __getattr__(self, name):
        if name.startswith("_"):
            raise AttributeError(name)
        return getattr(self.driver, name)
"""
TASKS = """
import pathlib
from django.db import connection
from coterie.django import app, db

@app.task
def query(name: str) -> None:
    # MySQL's statement outlasts the timeout of the handshake.
    connection.cursor().execute("DO sleep(6)" if connection.vendor == "mysql" else "SELECT pg_sleep(0.5)")
    pathlib.Path(name).touch()

@app.task
@db.transaction
def pay(name: str) -> None:
    query.sync.local(name)

@app.task
def query_on_own_connection(name: str) -> None:
    with connection.Database.connect(**connection.get_connection_params()) as own:
        own.cursor().execute("DO sleep(6)")
    pathlib.Path(name).touch()
"""


class Site:
    def __init__(self, folder: Path, driver: str) -> None:
        (folder / "mysite").mkdir()
        (folder / "mysite/settings.py").write_text(SETTINGS)
        (folder / "mysite/base.py").write_text(BACKEND)
        (folder / "mysite/tasks.py").write_text(TASKS)
        self._folder = folder
        self._environment = os.environ | {"DJANGO_SETTINGS_MODULE": "mysite.settings", "DRIVER": driver}

    async def _manage(self, addresses: list[lab.Address], *words: str) -> asyncio.subprocess.Process:
        environment = self._environment | {"PORTS": ",".join(str(each.port) for each in addresses)}
        return await asyncio.create_subprocess_exec(
            sys.executable, "-m", "django", *words, cwd=self._folder, env=environment
        )

    async def manage(self, server: lab.Address, *words: str) -> None:
        process = await self._manage([server], *words)
        assert await process.wait() == 0

    @asynccontextmanager
    async def node(self, *addresses: lab.Address) -> AsyncIterator[None]:
        process = await self._manage(list(addresses), "coterie", "run", "--http=off", "--threads=2")
        try:
            yield
        finally:
            process.kill()
            await process.wait()

    async def complete(self, server: lab.Address, task: str, prefix: str) -> None:
        """Start more runs through the outbox than the node has threads, and wait for them."""
        names = [f"{prefix}-{number}" for number in range(4)]
        code = f"from mysite.tasks import *\nfor name in {names}: db.start({task}.options(id=name), name)"
        await self.manage(server, "shell", "-c", code)
        while not all((self._folder / name).exists() for name in names):
            await asyncio.sleep(0.1)


@pytest.fixture(params=["psycopg", "psycopg2", "pool"])
def site(request: pytest.FixtureRequest, tmp_path: Path) -> Site:
    return Site(tmp_path, request.param)


@pytest.fixture
def mysql(tmp_path: Path) -> Iterator[lab.Address]:
    with mariadb(tmp_path / "mariadb") as url:
        with sa.create_engine(url, poolclass=sa.NullPool).connect() as connection:
            connection.execute(sa.text("CREATE DATABASE coterie"))
        yield lab.Address(str(url.host), url.port or 0)


@pytest.mark.parametrize("task", ["query", "pay"])
async def test_work_resumes_after_the_address_has_moved(site: Site, task: str) -> None:
    async with lab.start("postgres") as server:
        primary = server.addresses[0]
        await site.manage(primary, "migrate")
        with lab.MovingAddress(primary) as address:
            async with site.node(address.address):
                await site.complete(primary, task, "before")
                address.move(primary)
                await site.complete(primary, task, "after")


@pytest.mark.timeout(130)  # By default, a driver waits at least this long for a silent host.
@pytest.mark.parametrize("task", ["query", "pay"])
async def test_work_resumes_beside_a_silent_first_host(site: Site, task: str) -> None:
    async with lab.start("postgres") as server:
        primary = server.addresses[0]
        await site.manage(primary, "migrate")
        with lab.MovingAddress(primary) as first:
            async with site.node(first.address, primary):
                await site.complete(primary, task, "before")
                first.vanish()
                await site.complete(primary, task, "after")


async def test_work_resumes_after_a_handshake_of_pymysql_got_no_answer(
    tmp_path: Path, mysql: lab.Address, capfd: pytest.CaptureFixture[str]
) -> None:
    site = Site(tmp_path, "pymysql")
    await site.manage(mysql, "migrate")
    with lab.MovingAddress(mysql, acknowledges=True) as address:
        async with site.node(address.address):
            await site.complete(mysql, "query_on_own_connection", "before")
            address.vanish()
            address.disconnect()
            await asyncio.sleep(5)  # The relay connects again, and gets no answer.
            address.move(mysql)
            await site.complete(mysql, "pay", "after")
    assert "did not respond within" not in capfd.readouterr().err  # Only the relay has that last resort.


async def test_a_backend_that_connects_in_its_own_way_gets_no_timeout_on_its_statements(
    tmp_path: Path, mysql: lab.Address
) -> None:
    site = Site(tmp_path, "own backend")
    await site.manage(mysql, "migrate")
    async with site.node(mysql):
        await site.complete(mysql, "query", "slow")
