"""A node that starts during an outage waits, and obeys SIGTERM. A wrong setting still fails at once."""

import asyncio
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import lab
import psutil
import pytest
import servers
from commands import coterie
from lab.servers import MovingAddress

pytestmark = [pytest.mark.ci, pytest.mark.servers("postgres")]

PROGRAM = """
import pathlib
from coterie import App

app = App("shop")
web = app.asgi()

@app.every(1)
def tick() -> None:
    pathlib.Path("worked").touch()
"""
CELERY_PROGRAM = """
from celery import Celery, signals
import pathlib
from coterie import App
from coterie.celery import CeleryWorker

celery = Celery("jobs", broker="coterie://")
worker = CeleryWorker(App("jobs"), celery)
signals.worker_ready.connect(lambda **_: pathlib.Path("worked").touch(), weak=False)
"""
SQL_PROGRAM = """
import sqlalchemy as sa
from coterie import App

app = App("shop")
db = app.sqlalchemy(sa.create_engine({url!r}), sa.MetaData())
"""
RUN = "coterie run shop.py --http=off"
on_launchers = pytest.mark.parametrize(
    "launcher",
    [
        pytest.param(RUN, id="run"),
        pytest.param("uvicorn shop:web --uds=socket --lifespan=on", id="uvicorn", marks=pytest.mark.nightly),
        pytest.param("coterie up shop.py --nodes=1 --http=off", id="up", marks=pytest.mark.nightly),
        pytest.param("celery -A jobs worker -c 1", id="celery", marks=pytest.mark.nightly),
    ],
)


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    (tmp_path / "shop.py").write_text(PROGRAM)
    (tmp_path / "jobs.py").write_text(CELERY_PROGRAM)
    return tmp_path


def url_of(address: object, database: str = "coterie") -> str:
    return f"postgresql://postgres@{address}/{database}?schema={servers.fresh_name('test')}"


@contextmanager
def launched(folder: Path, launcher: str, url: str) -> Iterator[subprocess.Popen[bytes]]:
    command = [sys.executable, "-m", *launcher.split()]
    environment = os.environ | {"COTERIE_ENGINE": url}
    with (
        (folder / "log").open("w") as log,
        subprocess.Popen(command, cwd=folder, env=environment, stdout=log, stderr=log) as process,
    ):
        try:
            yield process
        finally:
            process.terminate()


def until(condition: Callable[[], object], process: subprocess.Popen[bytes]) -> None:
    while not condition():
        assert process.poll() is None
        time.sleep(0.05)


def says_that_it_waits(folder: Path) -> bool:
    return "cannot start yet, and keeps trying: PostgreSQL at 127.0.0.1" in (folder / "log").read_text()


@on_launchers
def test_the_node_works_once_the_engine_is_back(folder: Path, launcher: str) -> None:
    with MovingAddress(None) as address, launched(folder, launcher, url_of(address.address)) as process:
        until(lambda: says_that_it_waits(folder), process)
        assert "ready" not in (folder / "log").read_text()
        [address.target] = servers.shared("postgres").addresses
        until((folder / "worked").exists, process)


@on_launchers
def test_sigterm_ends_the_wait_even_for_a_silent_server(folder: Path, launcher: str) -> None:
    with MovingAddress(None, acknowledges=True) as address:
        url = url_of(address.address) + "&timeout_s=3600"
        with launched(folder, launcher, url) as process:
            until(lambda: says_that_it_waits(folder), process)
            address.vanish()
            family = [psutil.Process(process.pid), *psutil.Process(process.pid).children()]
            until(lambda: any(each.net_connections("tcp") for each in family), process)
            process.terminate()
            assert process.wait() in {0, -signal.SIGTERM}
            while any(each.is_running() and each.status() != psutil.STATUS_ZOMBIE for each in family):
                time.sleep(0.05)


@on_launchers
def test_a_wrong_database_fails_at_once(folder: Path, launcher: str) -> None:
    [address] = servers.shared("postgres").addresses
    with launched(folder, launcher, url_of(address, "none")) as process:
        assert process.wait() != 0
    assert '"none" does not exist' in (folder / "log").read_text()


@pytest.mark.servers("pgbouncer")
def test_a_wrong_database_behind_a_pooler_fails_at_once(folder: Path) -> None:
    with launched(folder, RUN, url_of(servers.pooler().address, "none")) as process:
        assert process.wait() != 0
    assert '"none" does not exist' in (folder / "log").read_text()


@pytest.mark.parametrize(
    ("engine_password", "tables_password", "hint"),
    [
        pytest.param("wrong", "right", "check the user and the password in the URL", id="engine"),
        pytest.param("right", "wrong", "check the database's name, login and TLS settings", id="tables"),
    ],
)
async def test_a_wrong_password_fails_at_once(
    folder: Path, engine_password: str, tables_password: str, hint: str
) -> None:
    async with lab.start("postgres", user="shop", password="right") as server:
        [address] = server.addresses
        tables = f"postgresql+psycopg://shop:{tables_password}@{address}/coterie"
        (folder / "shop.py").write_text(SQL_PROGRAM.format(url=tables))
        with launched(folder, RUN, f"postgresql://shop:{engine_password}@{address}/coterie") as process:
            while process.poll() is None:
                assert "keeps trying" not in (folder / "log").read_text()
                await asyncio.sleep(0.05)
    log = (folder / "log").read_text()
    assert process.returncode != 0
    assert 'password authentication failed for user "shop"' in log
    assert hint in log


def test_a_command_does_not_wait(folder: Path) -> None:
    ran = coterie("status", "shop.py", "--engine", url_of("127.0.0.1:1"), cwd=folder)
    assert "cannot be reached" in ran.stderr
