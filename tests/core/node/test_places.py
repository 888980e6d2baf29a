"""A process refuses a copy of its engine or another database, until one command confirms the move."""

import asyncio
import subprocess
import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path
from runpy import run_path
from typing import Any

import psycopg
import pytest
import sqlalchemy as sa
from commands import Ran, coterie
from lab import servers as lab
from requirements import not_tested
from servers import fresh_name, shared
from sqlalchemy.ext.asyncio import create_async_engine

from coterie import App, Node, NodeConfig
from coterie.errors import InvalidConfiguration
from coterie.testing.postgres.folder import Folder, is_ready

pytestmark = pytest.mark.ci
on_postgres = pytest.mark.servers("postgres")

MAJOR_VERSIONS = Path(sys.prefix, "postgres")
PROGRAM = """
import sqlalchemy as sa
from coterie import App

app, metadata = App("shop"), sa.MetaData()
database = sa.create_engine({url!r}.replace("postgresql:", "postgresql+psycopg:"), poolclass=sa.NullPool)
app.sqlalchemy(database, metadata)
metadata.create_all(database)

@app.task
async def mail(name: str) -> str:
    return name
"""


class Site:
    """The program with one database and one engine, which by default is that database."""

    def __init__(self, database: str, engine: str = "") -> None:
        self.database = database
        self.engine = engine or database
        self._file = Path(f"{fresh_name('site')}.py")
        self._file.write_text(PROGRAM.format(url=database))
        program = run_path(str(self._file))
        self.app: Any = program["app"]
        self.mail: Any = program["mail"]

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        node = Node(self.app, NodeConfig(engine=self.engine, http="off"))
        await node.start()
        try:
            yield
        finally:
            await node.close()

    async def works(self) -> None:
        async with self.running():
            assert await self.mail("ada") == "ada"

    async def is_refused(self, problem: str) -> None:
        for connecting in (self.running(), self.app.connect(self.engine)):
            with pytest.raises(InvalidConfiguration, match=problem) as refusal:
                await connecting.__aenter__()
            assert "coterie data reset-engine" in str(refusal.value)

    async def data(self, command: str, *words: str) -> Ran:
        return await asyncio.to_thread(coterie, "data", command, self._file, *words, "--engine", self.engine)

    async def confirm(self) -> None:
        reset = await self.data("reset-engine", "--yes")
        assert reset.stdout.startswith("Confirmed: "), reset


@pytest.fixture(autouse=True)
def _in_an_empty_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def execute(url: str, statement: str) -> None:
    with psycopg.connect(url, autocommit=True) as connection:
        connection.execute(statement.encode())


def new_database(options: str = "") -> str:
    name, server = fresh_name("place"), shared("postgres").url
    execute(server, f"CREATE DATABASE {name} {options}")
    return str(sa.make_url(server).set(database=name))


def run_postgres_program(name: str, *words: str) -> None:
    binary = shared("postgres").binary
    subprocess.run([binary.beside(name), *words], env=binary.environment(), check=True)


@on_postgres
async def test_a_restored_dump_does_no_work_until_it_is_confirmed() -> None:
    production, copy = Site(new_database()), new_database()
    await production.works()
    async with production.app.connect(production.engine):
        await production.mail.options(id="open").start("grace")
    run_postgres_program("pg_dump", "--format=custom", "--file=dump", production.engine)
    run_postgres_program("pg_restore", f"--dbname={copy}", "dump")
    restored = Site(copy)
    await restored.is_refused(r"the engine is a restored or moved copy.*found \(Post.*expected \(Post")
    assert "restored or moved copy" in (await restored.data("copy", "sqlite:///other.db")).stderr
    assert "--yes" in (await restored.data("reset-engine")).stderr
    await restored.is_refused("restored or moved copy")
    await restored.confirm()
    await Site(production.engine, engine=copy).is_refused("the database 'main' is not the one")
    async with restored.running():
        assert await restored.mail.handle("open").result() == "grace"


@pytest.mark.parametrize("kind", ["sqlite", pytest.param("postgres", marks=on_postgres)])
async def test_another_database_does_not_take_the_work_of_an_engine(kind: str) -> None:
    urls = [new_database() if kind == "postgres" else f"sqlite:///{name}.db" for name in "ab"]
    production, staging = (Site(url, engine="sqlite:///engine.db") for url in urls)
    async with production.running():
        await staging.is_refused(r"the database 'main' is not the one.*found \(.*expected \(")
        assert "nodes are running on this engine" in (await staging.data("reset-engine", "--yes")).stderr
    await Site(urls[1], engine="sqlite:///own.db").works()  # The refusals have recorded nothing there.
    await staging.confirm()
    await staging.works()
    await production.is_refused("the database 'main' is not the one")


@on_postgres
async def test_a_caller_checks_an_async_database_without_using_its_pool() -> None:
    production, staging = (Site(new_database(), engine="sqlite:///engine.db") for _ in range(2))
    await production.works()
    app = App("shop")
    database = create_async_engine(staging.database.replace("postgresql:", "postgresql+asyncpg:"))
    app.sqlalchemy(database)

    async def connect() -> None:
        async with app.connect(staging.engine):
            pass

    try:
        async with database.connect():  # The pool now has a connection of this event loop.
            pass
        with pytest.raises(InvalidConfiguration, match="the database 'main' is not the one"):
            await asyncio.to_thread(asyncio.run, connect())
        async with database.connect() as connection:
            assert await connection.scalar(sa.select(1)) == 1
    finally:
        await database.dispose()


async def test_the_source_of_a_copy_is_refused_until_the_app_returns_to_it() -> None:
    old, new = (Site("sqlite:///shop.db", engine=f"sqlite:///{name}.db") for name in ("old", "new"))
    await old.works()
    assert (await old.data("copy", new.engine)).returncode == 0
    await old.is_refused("was moved from this engine to sqlite:///new.db")
    await new.works()
    await old.confirm()
    await old.works()


@on_postgres
async def test_a_copy_to_another_database_needs_no_confirmation() -> None:
    old = Site(new_database())
    new = Site(old.engine, engine=new_database())
    await old.works()
    assert (await old.data("copy", new.engine)).returncode == 0
    await new.works()


async def test_a_database_can_forget_an_engine_that_is_lost() -> None:
    await Site("sqlite:///shop.db", engine="sqlite:///engine.db").works()
    Path("lost").touch()
    lost = Site("sqlite:///shop.db", engine="sqlite:///lost/engine.db")
    reset = await lost.data("reset-engine", "--yes")
    assert reset.stdout.startswith("Forgot sqlite:///engine.db")
    assert "no restore or move of it is confirmed" in reset.stderr
    assert (await lost.data("reset-engine", "--yes")).returncode != 0


@on_postgres
async def test_a_role_needs_no_right_to_read_the_system_identifier() -> None:
    role, url = fresh_name("limited"), new_database()
    execute(url, f"CREATE ROLE {role} LOGIN; ALTER DATABASE {sa.make_url(url).database} OWNER TO {role}")
    execute(url, "REVOKE EXECUTE ON FUNCTION pg_control_system() FROM PUBLIC")
    limited = Site(str(sa.make_url(url).set(username=role)))
    for site in (limited, Site(url), limited):
        await site.works()
    copy = new_database(f"TEMPLATE {sa.make_url(url).database}")
    await Site(str(sa.make_url(copy).set(username=role))).is_refused("restored or moved copy")


@on_postgres
async def test_a_promoted_replica_needs_no_confirmation() -> None:
    settings = {"synchronous_standby_names": "FIRST 2 (*)"}
    async with lab.start("postgres", members=3, settings=settings) as cluster:
        primary, replica, _ = (f"postgresql://postgres@{each}/coterie" for each in cluster.addresses)
        await Site(primary).works()
        await cluster.kill(0)
        await cluster.promote(1)
        execute(replica, "ALTER SYSTEM SET synchronous_standby_names = ''")
        execute(replica, "SELECT pg_reload_conf()")
        await Site(replica).works()


@contextmanager
def initialized(major: int, monkeypatch: pytest.MonkeyPatch) -> Iterator[tuple[Folder, Path]]:
    """Yield a new data folder of this major version, and the folder of its programs."""
    programs = MAJOR_VERSIONS / str(major) / "bin"
    if not programs.exists():
        not_tested(f"PostgreSQL {major} is not installed; run scripts/install.sh postgres-{major}")
    monkeypatch.setenv("COTERIE_LAB_POSTGRES", str(programs / "postgres"))
    folder = Folder()
    try:
        folder.initialize("--auth=trust", "--data-checksums")
        folder.configure({"listen_addresses": "", "dynamic_shared_memory_type": "mmap"})
        yield folder, programs
    finally:
        folder.remove()


@asynccontextmanager
async def serving(folder: Folder) -> AsyncIterator[str]:
    """Run a server, and yield its URL with a gap for the name of a database."""
    shell = folder.serve(folder.data)
    try:
        async with asyncio.timeout(60):
            while not is_ready(folder.data):
                await asyncio.sleep(0.02)
        yield f"postgresql://postgres@/{{}}?host={folder.data}"
    finally:
        shell.communicate(b"\n")


@pytest.mark.nightly
async def test_pg_upgrade_needs_no_confirmation(monkeypatch: pytest.MonkeyPatch) -> None:
    with initialized(14, monkeypatch) as (old, old_bin), initialized(18, monkeypatch) as (new, new_bin):
        async with serving(old) as url:
            execute(url.format("postgres"), "CREATE DATABASE shop")
            await Site(url.format("shop")).works()
        options = ["--no-sync", "-Upostgres", "-b", old_bin, "-d", old.data, "-D", new.data, "-s", new.path]
        upgrade = new._start([new_bin / "pg_upgrade", *options], subprocess.DEVNULL)
        assert upgrade.wait() == 0, new.log.read_text()
        async with serving(new) as url:
            await Site(url.format("shop")).works()
