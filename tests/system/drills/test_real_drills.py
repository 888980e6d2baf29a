"""Incidents that need real processes or a real database. The limits of time are shortened."""

import asyncio
import json
import os
import re
import resource
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import lab
import psutil
import psycopg
import pytest
import sqlalchemy as sa
from core.engines.sqlite.sqlite_sample import configure_writer
from core.runs.real_nodes import query, results, running
from core.sql.mariadb_server import mariadb
from core.sql.own_shop import Shop
from on_call import alerts, findings, samples
from requirements import program
from servers import fresh_name
from sqlalchemy.orm import Session, sessionmaker
from virtual import until

from coterie import App, Node, Retry
from coterie._core.node import hangs
from coterie._core.sql import binding
from coterie._ops.doctor import export

pytestmark = pytest.mark.ci

app = App("videos")


@app.task(process=True, retry=Retry(attempts=1))
def encode(gate: str) -> None:
    while not Path(gate).exists():
        time.sleep(0.05)


@app.task
async def ping() -> None: ...


@pytest.fixture(autouse=True)
def short_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in "_LOOK_S", "_GRACE_S", "_WITHOUT_TIMEOUT_S":
        monkeypatch.setattr(hangs, name, 0.2)
    for name in "_READ_S", "_MIN_PERIOD_S", "_MAX_PERIOD_S":
        monkeypatch.setattr(export, name, 0.2)


def coterie(*words: object) -> subprocess.CompletedProcess[bytes]:
    return subprocess.run(
        [sys.executable, "-m", "coterie", *map(str, words)], capture_output=True, check=False
    )


async def is_named(node: Node, check: str, text: str) -> None:
    """Wait until the doctor names a cause, and an alert fires for it."""

    async def has_finding() -> bool:
        found = (await findings(node)).get(check)
        return found is not None and text in found.summary

    await until(has_finding, 40)
    await until(lambda: check in alerts(node), 60)


async def test_a_worker_process_says_where_it_hangs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(hangs, "_READ_AGAIN_S", 0.2)
    async with running(app, f"sqlite:///{tmp_path}/a.db", processes=1) as node:
        run = await encode.start(str(tmp_path / "go"))
        await is_named(node, "code_hangs", "in encode")
        await ping()
        (tmp_path / "go").touch()
        await results(run)


@pytest.mark.servers("postgres")
async def test_a_forgotten_transaction_in_a_separate_database_is_named_and_the_relay_goes_on(
    postgres_url: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(binding, "BLOCKING_SESSIONS", binding.BLOCKING_SESSIONS.replace("30 s", "0.2 s"))
    url = postgres_url.partition("?")[0]
    schema = fresh_name("stock")
    options = {"options": f"-c search_path={schema}"}
    engines = [
        sa.create_engine(f"postgresql+psycopg:{url.partition(':')[2]}", connect_args=options, **pool)
        for pool in ({"pool_size": 2, "max_overflow": 1}, {})
    ]
    shop = App("shop")
    metadata = sa.MetaData()
    db = shop.sqlalchemy(sessionmaker(engines[0]), metadata)

    @shop.task
    @db.transaction
    def reserve(session: Session) -> None:
        session.execute(sa.text("UPDATE stock SET pieces = pieces - 1"))

    @shop.task
    async def mail() -> None: ...

    with ExitStack() as stack:
        for engine in engines:
            stack.callback(engine.dispose)
        forgotten = psycopg.connect(url, application_name="psql", **options)
        stack.callback(forgotten.close)
        forgotten.execute(f"CREATE SCHEMA {schema}; CREATE TABLE stock AS SELECT 9 AS pieces".encode())
        forgotten.commit()
        metadata.create_all(engines[0])
        async with running(shop, f"sqlite:///{tmp_path}/a.db") as node:
            forgotten.execute("UPDATE stock SET pieces = 99")
            runs = [await reserve.start() for _ in range(6)]
            await is_named(node, "blocking_transaction", f"the process {forgotten.info.backend_pid} holds")

            def start_mail() -> object:
                with Session(engines[1]) as session, session.begin():
                    return db.start(session, mail.options(id="1"))

            await asyncio.to_thread(start_mail)
            await until(lambda: shop.runs(task="mail", status="done").count(), 20)
            with engines[1].connect() as operator:
                operator.execute(sa.text((await findings(node))["blocking_transaction"].command))
            await results(*runs)


@pytest.mark.nightly
async def test_a_forgotten_transaction_in_mysql_is_named(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    sooner = binding.BLOCKING_SESSIONS_OF_MYSQL.replace("30 SECOND", "1 SECOND")
    monkeypatch.setattr(binding, "BLOCKING_SESSIONS_OF_MYSQL", sooner)
    install = (program("mariadb-install-db"), "--no-defaults", f"--datadir={tmp_path}/data", "--user=root")
    await asyncio.to_thread(subprocess.run, install, check=True, capture_output=True)  # For the schema `sys`.
    with mariadb(tmp_path / "data") as server:
        with sa.create_engine(server, poolclass=sa.NullPool).connect() as admin:
            admin.execute(sa.text("CREATE DATABASE shop"))
        url = server.set(database="shop")
        shop = Shop((url, url), poolclass=sa.NullPool)
        shop.sql("INSERT INTO sales VALUES ('tea')")

        @shop.app.task
        @shop.transaction
        def rename(session: Session) -> None:
            session.execute(sa.text("UPDATE sales SET what = 'rum'"))

        async with running(shop.app, f"sqlite:///{tmp_path}/a.db") as node:
            forgotten = shop.outside.connect()
            pid = forgotten.scalar(sa.text("SELECT CONNECTION_ID() FROM sales FOR UPDATE"))
            run = await rename.start()
            await is_named(node, "blocking_transaction", f"the process {pid} holds")
            shop.sql((await findings(node))["blocking_transaction"].command)
            forgotten.invalidate()
            await results(run)


@pytest.mark.servers("postgres")
async def test_a_missing_index_is_named_and_built_again(postgres_url: str, tmp_path: Path) -> None:
    (tmp_path / "a.py").write_text('from coterie import App\napp = App("videos")')

    async def migrate(*options: str) -> int:
        words = ("migrate", tmp_path / "a.py", "--engine", postgres_url, *options)
        return (await asyncio.to_thread(coterie, *words)).returncode

    async with running(app, postgres_url) as node:
        assert await migrate("--check") == 0
        await query(postgres_url, "DROP INDEX run_rows_ready")
        await is_named(node, "missing_index", "run_rows_ready")
        await ping()
        assert [await migrate("--check"), await migrate(), await migrate("--check")] == [1, 0, 0]
        assert "missing_index" not in await findings(node)


@pytest.mark.nightly
@pytest.mark.servers("postgres")
@pytest.mark.parametrize(
    ("fault", "cure", "text"),
    [
        (
            "REVOKE ALL ON ALL TABLES IN SCHEMA coterie FROM shop",
            "GRANT ALL ON ALL TABLES IN SCHEMA coterie TO shop",
            "permission denied",
        ),
        ("ALTER ROLE shop PASSWORD 'new'", "ALTER ROLE shop PASSWORD 'old'", "password"),
    ],
    ids=["revoked grants", "a rotated password"],
)
async def test_a_login_that_stops_working_is_named(fault: str, cure: str, text: str) -> None:
    async with lab.start("postgres", user="owner", password="secret") as server:
        with psycopg.connect(server.url, autocommit=True) as owner:
            owner.execute("CREATE ROLE shop LOGIN PASSWORD 'old'; CREATE SCHEMA coterie AUTHORIZATION shop")
            async with running(app, server.url.replace("owner:secret", "shop:old"), lease_s=600) as node:
                await ping()
                owner.execute(fault.encode())
                owner.execute("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = 'shop'")
                await is_named(node, "engine_unreachable", text)
                owner.execute(cure.encode())
                await until(lambda: "engine_unreachable" not in alerts(node), 60)
                await ping()


async def test_a_full_disk_is_named(tmp_path: Path) -> None:
    shop = App("shop")
    files = shop.map("files", bytes)

    @shop.task
    async def store() -> None:
        await files.put("film", os.urandom(500_000))

    async with running(shop, f"sqlite:///{tmp_path}/a.db") as node:
        [engine] = node.runtime.ports.engines
        await configure_writer(engine, "max_page_count = 60")
        run = await store.start()
        await is_named(node, "engine_full", "no disk space")
        await configure_writer(engine, "max_page_count = 10000")
        await results(run)


@contextmanager
def without_file_descriptors() -> Iterator[None]:
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    with ExitStack() as stack:
        resource.setrlimit(resource.RLIMIT_NOFILE, (len(os.listdir("/dev/fd")) + 50, limits[1]))  # noqa: PTH208
        stack.callback(resource.setrlimit, resource.RLIMIT_NOFILE, limits)
        with suppress(OSError):
            while True:
                stack.callback(os.close, os.open(os.devnull, os.O_RDONLY))
        yield


async def test_a_node_without_file_descriptors_claims_nothing_until_it_has_some() -> None:
    async with running(app, "memory://") as node:
        await ping()
        await until(lambda: alerts(node) == {} and bool(samples(node, "coterie_findings")))
        with without_file_descriptors():
            await is_named(node, "node_not_ready", "file descriptors")
            run = await ping.start()
            await asyncio.sleep(0.5)
            assert (await run.status()).status == "queued"
        await results(run)


PROGRAM = """
import asyncio, pathlib, pdb, re, sys, time
from coterie import App, Node, NodeConfig, Retry
from coterie._ops.node import watchdog

watchdog._TICK_S, watchdog._LOG_AFTER_S, watchdog._MIN_EXIT_AFTER_S = 0.05, 0.5, 1.5
app = App("shop")
if "-c" in sys.orig_argv[:2] and sys.argv == ["-c"]:
    time.sleep(3)  # The template of the worker processes imports slowly.

@app.task
async def fetch_prices(how: str) -> None:
    pathlib.Path("began").touch()
    if how == "debugged":
        pdb.Pdb(stdin=open("commands"), stdout=sys.stderr).set_trace()
    elif how == "matching":
        re.match("(a+)+$", "a" * 60 + "!")
    else:
        time.sleep(float(how))

@app.task
def compute() -> None:
    while time.thread_time() < 3:
        pass

@app.task(process=True, timeout_s=2, retry=Retry(attempts=1))
def encode() -> None:
    pathlib.Path("began").touch()
    time.sleep(1)

async def embedded():
    node = Node(app, NodeConfig(http="off", lease_s=0.5))
    await node.start()
    await asyncio.sleep(0.2)
    time.sleep(2.5)
    await node.close()

if __name__ == "__main__":
    asyncio.run(embedded())
"""


@pytest.fixture
def shop(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("shop.py").write_text(PROGRAM)


@contextmanager
def node_process() -> Iterator[subprocess.Popen[bytes]]:
    words = (sys.executable, "-m", "coterie", "run", "shop.py", "--http=off", "--until-eof")
    environment = os.environ | {"COTERIE_LEASE_S": "0.75"}
    with (
        Path("log").open("a") as log,
        subprocess.Popen(words, stdin=subprocess.PIPE, stdout=log, stderr=log, env=environment) as node,
    ):
        try:
            yield node
        finally:
            node.kill()


def status_of(run: str) -> str:
    return json.loads(coterie("runs", "show", "shop.py", run, "--json").stdout)["status"]


@pytest.mark.usefixtures("shop")
async def test_a_blocked_node_names_the_place_and_exits_until_the_run_is_parked() -> None:
    coterie("runs", "start", "shop.py", "fetch_prices", '{"how": "600"}', "--id=1")
    for _ in range(8):
        with node_process() as node:
            await until(
                lambda: node.poll() is not None or status_of("fetch_prices/1") == "parked", 30, every_s=0.5
            )
            if node.poll() is None:
                break
            assert node.returncode == 75
    assert status_of("fetch_prices/1") == "parked"
    assert re.search(r"the event loop is blocked at shop.py:\d+ in fetch_prices", Path("log").read_text())


@pytest.mark.usefixtures("shop")
async def test_a_node_that_c_code_blocks_prints_the_place_and_dies() -> None:
    coterie("runs", "start", "shop.py", "fetch_prices", '{"how": "matching"}')
    with node_process() as node:
        await until(lambda: node.poll() is not None, 40)
    assert node.returncode == -signal.SIGVTALRM
    assert re.search(r'shop.py", line \d+ in fetch_prices', Path("log").read_text())


CELERY = """
from celery import Celery
from coterie.celery import CeleryWorker
from shop import app

celery = Celery("shop", broker="coterie://")
CeleryWorker(app, celery)
"""


@pytest.mark.usefixtures("shop")
def test_a_celery_worker_stops_if_its_node_stays_blocked() -> None:
    Path("worker.py").write_text(CELERY)
    environment = os.environ | {"COTERIE_LEASE_S": "0.75", "COTERIE_ENGINE": "sqlite:///engine.db"}
    coterie("runs", "start", "shop.py", "fetch_prices", '{"how": "600"}', "--engine=sqlite:///engine.db")
    words = (sys.executable, "-m", "celery", "-A", "worker:celery", "worker", "--concurrency=1")
    ran = subprocess.run(words, env=environment, capture_output=True, text=True, check=False, timeout=60)
    assert ran.returncode == 1
    assert re.search(r"blocked at shop.py:\d+ in fetch_prices, so this node exits", ran.stderr)


@pytest.mark.usefixtures("shop")
async def test_neither_a_breakpoint_nor_a_suspended_machine_ends_a_node() -> None:
    os.mkfifo("commands")
    commands = os.open("commands", os.O_RDWR)
    coterie("runs", "start", "shop.py", "fetch_prices", '{"how": "debugged"}')
    with node_process() as node:
        await until(Path("began").exists, 30)
        await asyncio.sleep(2.5)
        assert node.poll() is None
    os.close(commands)
    shutil.rmtree(".coterie")
    Path("began").unlink()
    coterie("runs", "start", "shop.py", "fetch_prices", '{"how": "0.4"}')
    with node_process() as node:
        await until(Path("began").exists, 30, every_s=0.02)
        node.send_signal(signal.SIGSTOP)
        await asyncio.sleep(2.5)
        node.send_signal(signal.SIGCONT)
        await asyncio.sleep(1)
        assert node.poll() is None


@pytest.mark.usefixtures("shop")
async def test_a_plain_task_that_computes_for_longer_than_the_limit_ends_no_node() -> None:
    coterie("runs", "start", "shop.py", "compute", "--id=1")
    with node_process() as node:
        await until(lambda: node.poll() is not None or status_of("compute/1") == "done", 60, every_s=1)
        assert node.poll() is None


@pytest.mark.usefixtures("shop")
def test_a_node_inside_a_program_logs_the_place_and_never_ends_the_process() -> None:
    done = subprocess.run([sys.executable, "shop.py"], capture_output=True, text=True, check=True)
    assert re.search(r"the event loop is blocked at shop.py:\d+ in embedded", done.stderr)


@pytest.mark.usefixtures("shop")
async def test_a_worker_process_starts_outside_its_timeout_and_survives_a_sigterm_to_all() -> None:
    coterie("runs", "start", "shop.py", "encode", "--id=1")
    with node_process() as node:
        await until(Path("began").exists, 30, every_s=0.02)
        parent = psutil.Process(node.pid)
        for process in [parent, *parent.children(recursive=True)]:
            process.terminate()
        await until(lambda: node.poll() is not None, 30)
    assert status_of("encode/1") == "done"
