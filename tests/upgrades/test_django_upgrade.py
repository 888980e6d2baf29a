"""A Django project with Celery tasks is upgraded from any earlier release, in one step."""

import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest
import servers
from releases import RELEASES, environment, execute, python_of

pytestmark = [pytest.mark.ci, pytest.mark.servers("postgres"), pytest.mark.timeout(300)]

SETTINGS = """
from urllib.parse import urlsplit

url = urlsplit({url!r})
SECRET_KEY = "test"
INSTALLED_APPS = ["coterie.django"]
COTERIE_CELERY = "jobs"
DATABASES = dict(default=dict(
    ENGINE="django.db.backends.postgresql", NAME=url.path[1:], USER=url.username,
    HOST=url.hostname, PORT=url.port
))
"""
OWN_MIGRATE = """
from django.core.management.commands import migrate

class Command(migrate.Command):
    def handle(self, **options):
        self.stderr.write("the project's own command")
"""
JOBS = """
import os, time
from celery import Celery
from django.db import transaction

app = Celery("jobs", broker="coterie://")
app.conf.update(worker_pool="threads", worker_concurrency=4)

@app.task
def note(what, hangs=False, padding=""):
    with open("notes", "a") as file:
        print(what, file=file)
    if hangs and not os.path.exists("upgraded"):
        time.sleep(300)

@app.task(acks_late=True)
def late():
    note("late", hangs=True)

def while_a_node_runs():
    note.apply_async(["revoked"], countdown=10).revoke()
    note.apply_async(["delayed", False, "x" * 100_000], countdown=12)
    note.delay("done")
    note.delay("acknowledged", True)
    late.delay()

def after_it_has_died():
    with transaction.atomic():
        (note.si("outbox") | note.si("chained")).delay()
        unwanted = note.delay("revoked in the outbox")
    unwanted.revoke()

def after_the_migration():
    with transaction.atomic():
        note.delay("forgotten")
"""


@dataclass
class Project:
    folder: Path
    release: str = ""
    """An earlier release, or empty for this one."""

    def start(self, *words: str) -> subprocess.Popen[str]:
        variables = environment("")
        variables |= {"DJANGO_SETTINGS_MODULE": "settings", "COTERIE_HTTP": "off"}
        command = [python_of(self.release) if self.release else sys.executable, "-m", *words]
        return subprocess.Popen(
            command,
            cwd=self.folder,
            env=variables,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )

    def manage(self, *words: str, status: int = 0) -> str:
        process = self.start("django", *words)
        try:
            output = process.communicate(timeout=60)[0]
        finally:
            process.kill()
        assert process.returncode == status, output
        return output

    @contextmanager
    def running(self, *words: str) -> Iterator[None]:
        process = self.start(*words)
        try:
            yield
        finally:
            if self.release:
                process.kill()
            process.terminate()
            print(process.communicate()[0])

    def notes(self, at_least: int) -> list[str]:
        file = self.folder / "notes"
        file.touch()
        deadline = time.monotonic() + 60
        while file.read_text().count("\n") < at_least and time.monotonic() < deadline:
            time.sleep(0.1)
        return sorted(file.read_text().splitlines())


def new_database() -> str:
    server = servers.shared("postgres").url
    name = servers.fresh_name("upgrade")
    execute(server, f"CREATE DATABASE {name}")
    return f"{server.rpartition('/')[0]}/{name}"


@pytest.fixture
def database(tmp_path: Path) -> str:
    url = new_database()
    (tmp_path / "settings.py").write_text(SETTINGS.format(url=url))
    (tmp_path / "jobs.py").write_text(JOBS)
    return url


@pytest.mark.nightly
@pytest.mark.usefixtures("database")
@pytest.mark.parametrize("release", RELEASES)
def test_celery_messages_are_neither_lost_nor_repeated(release: str, tmp_path: Path) -> None:
    old = Project(tmp_path, release)
    old.manage("migrate")
    with old.running("celery", "-A", "jobs", "worker"):
        old.manage("shell", "-c", "import jobs; jobs.while_a_node_runs()")
        assert old.notes(3) == ["acknowledged", "done", "late"]
        time.sleep(1)  # The acknowledgement is stored.
    old.manage("shell", "-c", "import jobs; jobs.after_it_has_died()")

    new = Project(tmp_path)
    (tmp_path / "upgraded").touch()
    (tmp_path / "notes").unlink()
    new.manage("migrate")
    old.manage("shell", "-c", "import jobs; jobs.after_the_migration()")
    with new.running("celery", "-A", "jobs", "worker"):
        new.notes(5)
    assert new.notes(0) == ["chained", "delayed", "forgotten", "late", "outbox"]


def test_djangos_check_and_plan_include_the_engine(tmp_path: Path, database: str) -> None:
    project = Project(tmp_path)
    project.manage("migrate")
    project.manage("migrate", "--check")
    execute(database, "UPDATE coterie.meta SET routines = 3")
    assert "stored procedures" in project.manage("migrate", "--plan")
    assert "stored procedures" in project.manage("migrate", "--check", status=1)
    assert not (tmp_path / ".coterie").exists()


@pytest.mark.nightly
@pytest.mark.usefixtures("database")
def test_the_migrate_command_of_a_later_app_still_runs(tmp_path: Path) -> None:
    commands = tmp_path / "later/management/commands"
    commands.mkdir(parents=True)
    (tmp_path / "later/__init__.py").write_text("from settings import *\nINSTALLED_APPS += ['later']")
    (commands / "migrate.py").write_text(OWN_MIGRATE)
    assert "the project's own" in Project(tmp_path).manage("migrate", "--settings=later")


@pytest.mark.nightly
def test_a_database_of_0_2_is_refused_although_its_runs_are_elsewhere(tmp_path: Path, database: str) -> None:
    project = Project(tmp_path)
    project.manage("migrate", "coterie", "0002")
    execute(database, "DROP SCHEMA coterie CASCADE")
    assert "install Coterie 0.3" in project.manage("migrate", status=1)


@pytest.mark.nightly
def test_migrate_works_before_the_outbox_of_a_project_without_migrations_exists(tmp_path: Path) -> None:
    settings = SETTINGS.format(url=new_database()) + "MIGRATION_MODULES = dict(coterie=None)"
    (tmp_path / "settings.py").write_text(settings)
    (tmp_path / "jobs.py").write_text(JOBS)
    Project(tmp_path).manage("migrate", "--run-syncdb")
