"""A process refuses a copy of its engine or another database, until one command confirms the move."""

import asyncio
import subprocess
import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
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
from coterie._core.system import mounts
from coterie.errors import CorruptData, InvalidConfiguration, Unavailable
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
stock = app.map("stock", int)
mails = []

@app.task
async def mail(name: str) -> str:
    mails.append(name)
    return name
"""
START = """
import runpy, sys

program = runpy.run_path(sys.argv[1])
with program["app"].sync.connect(sys.argv[2]):
    program["mail"].sync.start("grace")
"""


class Site:
    """The program with one database and one engine, which by default is that database."""

    def __init__(self, database: str, engine: str = "") -> None:
        self.database = database
        self.engine = engine or database
        self.file = Path(f"{fresh_name('site')}.py")
        self.file.write_text(PROGRAM.format(url=database))
        program = run_path(str(self.file))
        self.app: Any = program["app"]
        self.mail: Any = program["mail"]
        self.stock: Any = program["stock"]
        self.mails: list[str] = program["mails"]
        self._metadata: sa.MetaData = program["metadata"]
        self._sql: sa.Engine = program["database"]

    def empty_all_tables(self) -> None:
        with self._sql.begin() as connection:
            for table in reversed(self._metadata.sorted_tables):
                connection.execute(table.delete())

    async def start_without_a_node(self, name: str) -> None:
        async with self.app.connect(self.engine):
            await self.mail.options(id=name).start(name)

    @asynccontextmanager
    async def running(self) -> AsyncIterator[Node]:
        node = Node(self.app, NodeConfig(engine=self.engine, http="off"))
        await node.start()
        try:
            yield node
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
        return await asyncio.to_thread(coterie, "data", command, self.file, *words, "--engine", self.engine)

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


def restore_over(url: str) -> None:
    """Replace a database that is in use with the file `dump`, which holds its locks meanwhile."""
    options = "--clean", "--if-exists", "--single-transaction", f"--dbname={url}", "dump"
    for _ in range(9):
        with suppress(subprocess.CalledProcessError):  # It may lose a deadlock against a node.
            return run_postgres_program("pg_restore", *options)
    return run_postgres_program("pg_restore", *options)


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
@pytest.mark.parametrize("source", ["another database", "itself"])
async def test_a_running_node_stops_before_it_claims_a_restored_run(source: str) -> None:
    staging = Site(new_database())
    production = staging if source == "itself" else Site(new_database())
    async with staging.running() as node:
        # These block the event loop, so the node first sees the run in the restored data.
        subprocess.run([sys.executable, "-c", START, production.file, production.engine], check=True)
        run_postgres_program("pg_dump", "--format=custom", "--file=dump", production.engine)
        restore_over(staging.engine)
        with pytest.raises(CorruptData, match=r"was replaced.*reset-engine"):
            await node.wait_failed()
    assert staging.mails == []
    await staging.confirm()


@on_postgres
async def test_a_connected_process_works_again_once_a_restore_is_confirmed() -> None:
    site = Site(new_database())
    async with site.app.connect(site.engine):
        await site.stock.put("tea", 1)
        run_postgres_program("pg_dump", "--format=custom", "--file=dump", site.engine)
        await asyncio.to_thread(restore_over, site.engine)
        for _ in range(2):
            with pytest.raises(Unavailable):
                await site.stock.put("tea", 2)
        await site.confirm()
        assert await site.stock.get("tea") == 1
        await site.stock.put("tea", 3)


@pytest.mark.parametrize("kind", ["sqlite", pytest.param("postgres", marks=on_postgres)])
async def test_a_database_whose_tables_were_emptied_keeps_working(kind: str) -> None:
    site = Site(new_database()) if kind == "postgres" else Site("sqlite:///shop.db", "sqlite:///engine.db")
    await site.works()
    site.empty_all_tables()
    await site.start_without_a_node("grace")
    async with site.running():
        assert await site.mail.handle("grace").result() == "grace"
        site.empty_all_tables()
        await site.start_without_a_node("alan")
        assert await site.mail.handle("alan").result() == "alan"
    await site.works()


async def test_a_sqlite_database_may_be_deleted_and_created_again() -> None:
    for _ in range(2):
        await Site("sqlite:///shop.db", engine="sqlite:///engine.db").works()
        Path("shop.db").unlink()


@on_postgres
async def test_a_database_may_be_created_again_unless_runs_are_open() -> None:
    url = new_database()

    def created_again() -> Site:
        name = sa.make_url(url).database
        execute(shared("postgres").url, f"DROP DATABASE {name} WITH (FORCE)")
        execute(shared("postgres").url, f"CREATE DATABASE {name}")
        return Site(url, engine="sqlite:///engine.db")

    await created_again().works()
    site = created_again()
    await site.works()
    await site.start_without_a_node("grace")
    await created_again().is_refused("the database 'main' is not the one")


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


async def test_a_process_that_stays_connected_does_not_write_to_the_source_of_a_copy() -> None:
    old = Site("sqlite:///shop.db", engine="sqlite:///old.db")
    async with old.app.connect(old.engine):
        await old.stock.put("tea", 1)
        assert (await old.data("copy", "sqlite:///new.db")).returncode == 0
        for write in (lambda: old.stock.put("tea", 2), lambda: old.mail.start("ada")):
            with pytest.raises(InvalidConfiguration, match="was moved from this engine"):
                await write()
        await old.confirm()
        while True:
            with suppress(InvalidConfiguration):
                assert await old.stock.get("tea") == 1
                break
            await asyncio.sleep(0.01)


@pytest.mark.parametrize("kind", ["nfs4", "cifs", "virtiofs", "9p", "fuse.grpcfuse", "overlay"])
async def test_a_sqlite_file_is_refused_on_a_network_but_not_in_a_bind_mount(
    kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    site = Site("sqlite:///shop.db", engine="sqlite:///shared%20disk/engine.db")
    await site.start_without_a_node("grace")
    Path("mounts").write_text(
        f"a / nfs rw 0 0\nb {Path.cwd()} ext4 rw 0 0\nc {Path.cwd()}/shared\\040disk {kind} rw 0 0\n"
    )
    monkeypatch.setattr(mounts, "MOUNTS", Path("mounts"))
    if kind in {"nfs4", "cifs"}:
        with pytest.raises(InvalidConfiguration, match=rf"network file system \({kind}\).*coterie data copy"):
            await site.works()
        if kind == "cifs":
            return
        assert (await site.data("copy", "sqlite:///local.db")).returncode == 0
        site.engine = "sqlite:///local.db"
    async with site.running():
        assert await site.mail.handle("grace").result() == "grace"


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
async def test_a_restore_to_a_point_in_time_is_refused_but_a_moved_disk_is_not(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    with initialized(18, monkeypatch) as (folder, _):
        async with serving(folder) as url:
            await Site(url.format("postgres")).works()
        folder.configure({"port": "5433"})
        async with serving(folder) as url:
            await Site(url.format("postgres") + "&port=5433").works()
        folder.configure({"port": "5432", "recovery_target_time": "2027-01-01 12:00:00+00"})
        async with serving(folder) as url:
            restored = Site(url.format("postgres"))
            await restored.is_refused("restored or moved copy.*restored to 2027-01-01")
            await restored.confirm()
            await restored.works()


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
