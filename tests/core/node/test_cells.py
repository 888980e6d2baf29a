"""One program runs as several apps, each on its own engine, and one process uses them all."""

import asyncio
import json
import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
import servers
from commands import coterie
from core.runs.real_nodes import running
from virtual import virtual

from coterie import App, CoterieError, Principal, Retry, Task, acting_as, principal
from coterie._core.node.settings import resolve
from coterie.errors import InvalidConfiguration
from coterie.testing import Cluster

SQLALCHEMY = """
import sqlalchemy as sa
from sqlalchemy.orm import sessionmaker
from coterie import App

engine = sa.create_engine("sqlite:///orders.db")
sessions = sessionmaker(engine)
metadata = sa.MetaData()

class Cell:
    def __init__(self, name):
        self.app = App(name)
        self.db = self.app.sqlalchemy(sessions, metadata)

        @self.app.task
        @self.db.transaction
        def where(session) -> str:
            return name

        self.where = where

cells = [Cell("shop-0"), Cell("shop-1")]

def prepare():
    metadata.create_all(engine)

def web():
    with sessions.begin() as session:
        runs = [cell.db.start(session, cell.where) for cell in cells]
    print(*(run.sync.result() for run in runs))
"""
DJANGO = """
from django.core.management import call_command
from django.db import transaction
from coterie import App
from coterie.django import DjangoTables

class Cell:
    def __init__(self, name):
        self.app = App(name)
        self.db = DjangoTables(self.app)

        @self.app.task
        @self.db.transaction
        def where() -> str:
            return name

        self.where = where

cells = [Cell("shop-0"), Cell("shop-1")]

def prepare():
    call_command("migrate", verbosity=0)

def web():
    with transaction.atomic():
        runs = [cell.db.start(cell.where) for cell in cells]
    print(*(run.sync.result() for run in runs))
"""
SETTINGS = """
SECRET_KEY = "test"
INSTALLED_APPS = ["mysite", "coterie.django"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "orders.db"}}
"""
DJANGO_TEST = """
from django.test import TestCase
from coterie.django.testing import running_cluster
from mysite.tasks import cells

class CellTest(TestCase):
    def test_a_cell(self):
        with running_cluster(cell=cells[1].app):
            self.assertEqual(cells[1].db.start(cells[1].where).sync.result(), "shop-1")
"""


def cell(name: str) -> tuple[App, Task[[], str]]:
    app = App(name)

    @app.task
    async def where() -> str:
        return f"{name} for {principal()}"

    return app, where


async def sum_up() -> None: ...


@pytest.fixture
def urls(tmp_path: Path) -> list[str]:
    return [f"sqlite:///{tmp_path}/{number}.db" for number in range(2)]


@pytest.mark.parametrize(
    ("command_line", "environ", "expected"),
    [
        ({}, {"COTERIE_ENGINE": "redis://all"}, "redis://file"),
        ({}, {"COTERIE_APP_SHOP_1_ENGINE": "redis://own"}, "redis://own"),
        ({}, {"COTERIE_APP_SHOP_1_ENGINE_FILE": "secret"}, "redis://secret"),
        ({"engine": "redis://flag"}, {"COTERIE_APP_SHOP_1_ENGINE": "redis://own"}, "redis://flag"),
    ],
)
def test_only_the_command_line_overrides_the_engine_of_an_app(
    tmp_path: Path, command_line: dict[str, str], environ: dict[str, str], expected: str
) -> None:
    (tmp_path / "coterie.toml").write_text('engine = "redis://all"\n[apps.shop-1]\nengine = "redis://file"')
    (tmp_path / "secret").write_text("redis://secret")
    assert resolve(command_line, environ, tmp_path, app=App("shop-1"))[0].engine == expected
    assert resolve({}, environ, tmp_path, app=App("shop-0"))[0].engine == "redis://all"


def test_a_cell_does_not_fall_back_to_the_general_engine_if_another_has_its_own(tmp_path: Path) -> None:
    apps = [cell("east")[0], cell("west")[0], App("headquarters")]
    apps[2].task(sum_up)

    def engines(**variables: str) -> list[str]:
        environ = {"COTERIE_ENGINE": "redis://all"} | variables
        return [resolve({}, environ, tmp_path, app=app)[0].engine.removeprefix("redis://") for app in apps]

    with pytest.raises(InvalidConfiguration, match=r"'west' has no engine.*COTERIE_APP_WEST_ENGINE"):
        engines(COTERIE_APP_EAST_ENGINE="redis://east")
    assert engines() == ["all", "all", "all"]
    own = {"COTERIE_APP_EAST_ENGINE": "redis://east", "COTERIE_APP_WEST_ENGINE": "redis://all"}
    assert engines(**own) == ["east", "all", "all"]
    assert engines(COTERIE_APP_HEADQUARTERS_ENGINE="redis://own") == ["all", "all", "own"]


@pytest.mark.parametrize(
    ("file", "message"),
    [
        ('[apps.shop-1]\nengin = "redis://own"', "unknown key 'engin' under .apps.shop-1."),
        ('[apps]\nshop-1 = "redis://own"', "shop-1 must be a table"),
    ],
)
def test_an_engine_that_would_have_no_effect_is_refused(tmp_path: Path, file: str, message: str) -> None:
    (tmp_path / "coterie.toml").write_text(file)
    with pytest.raises(InvalidConfiguration, match=message):
        resolve({}, {}, tmp_path, app=App("shop-1"))


@pytest.mark.ci
async def test_nested_connections_reach_each_cell_as_the_same_user(urls: list[str]) -> None:
    (first, where_first), (second, where_second) = cell("shop-0"), cell("shop-1")
    async with first.connect(urls[0]), second.connect(urls[1]):
        with acting_as(Principal("user", "ann")):
            runs = [await where_first.start(), await where_second.start()]
        async with running(first, urls[0]), running(second, urls[1]):
            results = await asyncio.gather(*(run.result() for run in runs))
    assert results == ["shop-0 for user:ann", "shop-1 for user:ann"]


async def test_two_cells_with_one_name_cannot_be_connected_to_different_engines(urls: list[str]) -> None:
    async with cell("shop")[0].connect(urls[0]):
        with pytest.raises(InvalidConfiguration, match="two apps named 'shop' have different engines"):
            async with cell("shop")[0].connect(urls[1]):
                pass


def test_a_command_takes_the_name_of_a_cell(tmp_path: Path) -> None:
    program = "from coterie import App\ncells = [App(name) for name in ('north-1', 'south-1', 'south-1')]"
    (tmp_path / "regions.py").write_text(program)
    (tmp_path / "coterie.toml").write_text('[apps.north-1]\nengine = "sqlite:///north.db"\n[apps.north_1]')
    assert "[apps.north_1] has no effect" in coterie("config", "regions:north-1", cwd=tmp_path).stderr
    assert "north.db" in coterie("status", "regions:north-1", cwd=tmp_path).stdout
    assert "apps with the name 'south-1'" in coterie("status", "regions.py:south-1", cwd=tmp_path).stderr
    assert "regions.py:north-1" in coterie("status", "regions.py", cwd=tmp_path).stderr


@pytest.fixture
def processes() -> Iterator[ExitStack]:
    with ExitStack() as stack:
        yield stack


@pytest.mark.ci
@pytest.mark.servers("postgres")
@pytest.mark.parametrize("framework", ["sqlalchemy", "django"])
def test_one_transaction_starts_runs_in_every_cell_and_reads_their_results(
    tmp_path: Path, processes: ExitStack, framework: str
) -> None:
    (tmp_path / "mysite").mkdir()
    (tmp_path / "mysite/settings.py").write_text(SETTINGS)
    if framework == "django":
        pytest.importorskip("coterie.django")
    (tmp_path / "mysite/tasks.py").write_text(DJANGO if framework == "django" else SQLALCHEMY)
    program = "coterie.django.setup" if framework == "django" else "mysite.tasks"
    engines = {f"COTERIE_APP_SHOP_{number}_ENGINE": servers.postgres_url() for number in range(2)}
    environment = os.environ | engines | {"DJANGO_SETTINGS_MODULE": "mysite.settings"}

    def call(function: str, **variables: str) -> subprocess.CompletedProcess[str]:
        command = [sys.executable, "-c", f"import {program}; from mysite import tasks; tasks.{function}()"]
        return subprocess.run(
            command, env=environment | variables, cwd=tmp_path, capture_output=True, text=True, check=False
        )

    call("prepare").check_returncode()
    for name in ("shop-0", "shop-1"):
        command = [sys.executable, "-m", "coterie", "run", f"{program}:{name}", "--http=off", "--json"]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        node = processes.enter_context(
            subprocess.Popen([*command, "--until-eof"], env=environment, cwd=tmp_path, **pipes)
        )
        processes.callback(node.communicate)
        assert json.loads(node.stdout.readline())["event"] == "ready"
    assert call("web").stdout == "shop-0 shop-1\n"

    refused = call("web", COTERIE_APP_SHOP_1_ENGINE=engines["COTERIE_APP_SHOP_0_ENGINE"])
    assert "the outbox of shop-1/" in refused.stderr
    assert "COTERIE_APP_SHOP_1_ENGINE" in refused.stderr


@pytest.mark.ci
def test_a_django_test_runs_a_cell(tmp_path: Path) -> None:
    pytest.importorskip("coterie.django")
    (tmp_path / "mysite").mkdir()
    for name, text in {"__init__": "", "settings": SETTINGS, "tasks": DJANGO, "tests": DJANGO_TEST}.items():
        (tmp_path / f"mysite/{name}.py").write_text(text)
    command = [sys.executable, "-m", "django", "test", "--settings=mysite.settings"]
    ran = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert ran.returncode == 0, ran.stderr
    assert "Ran 1 test" in ran.stderr


@virtual
async def test_a_run_cannot_use_the_task_of_another_cell() -> None:
    (first, _), (second, where) = cell("shop-0"), cell("shop-1")

    @first.task(retry=Retry(attempts=1))
    async def in_a_task() -> None:
        await where.start()

    @first.workflow
    async def in_a_body() -> None:
        await where.start()

    async with Cluster(second, nodes=1), Cluster(first, nodes=1):
        for intruder in (in_a_task, in_a_body):
            with pytest.raises(CoterieError):
                await intruder()
        assert (await where()).startswith("shop-1")
