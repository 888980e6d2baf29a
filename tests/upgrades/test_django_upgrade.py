"""A Django project with Celery tasks is upgraded from the previous release."""

from __future__ import annotations

import re
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest
import servers
from previous_release import LEASE_S, environment, execute

pytestmark = [pytest.mark.servers("postgres"), pytest.mark.timeout(300)]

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
BROKEN_MIGRATION = """
from django.db import migrations

class Migration(migrations.Migration):
    dependencies = [("coterie", "0003_engine")]
    operations = [migrations.RunSQL("nonsense")]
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
    engine: str
    old: bool = True

    def start(self, *words: str) -> subprocess.Popen[str]:
        variables = environment(self.engine, old=self.old)
        variables |= {"DJANGO_SETTINGS_MODULE": "settings", "COTERIE_HTTP": "off"}
        command = [sys.executable, "-m", *words]
        return subprocess.Popen(command, cwd=self.folder, env=variables, stderr=subprocess.PIPE, text=True)

    def manage(self, *words: str, status: int = 0) -> str:
        process = self.start("django", *words)
        try:
            errors = process.communicate(timeout=60)[1]
        finally:
            process.kill()
        assert process.returncode == status, errors
        return errors

    @contextmanager
    def running(self, *words: str) -> Iterator[None]:
        process = self.start(*words)
        try:
            yield
        finally:
            if self.old:
                process.kill()
            process.terminate()
            print(process.communicate()[1])

    def notes(self, at_least: int) -> list[str]:
        file = self.folder / "notes"
        file.touch()
        deadline = time.monotonic() + 60
        while file.read_text().count("\n") < at_least and time.monotonic() < deadline:
            time.sleep(0.1)
        return sorted(file.read_text().splitlines())


def write_broken_app(folder: Path) -> str:
    """Return the name of settings with which `migrate` fails after Coterie's own migrations."""
    migrations = folder / "broken/migrations"
    migrations.mkdir(parents=True)
    (folder / "broken/__init__.py").write_text("from settings import *\nINSTALLED_APPS += ['broken']")
    (migrations / "__init__.py").touch()
    (migrations / "0001_initial.py").write_text(BROKEN_MIGRATION)
    return "broken"


def new_database() -> str:
    server = servers.shared("postgres").url
    name = servers.fresh_name("upgrade")
    execute(server, f"CREATE DATABASE {name}")
    return f"{server.rpartition('/')[0]}/{name}"


@pytest.mark.parametrize("old_engine", ["the database", "the default file"])
def test_celery_messages_are_neither_lost_nor_repeated(tmp_path: Path, old_engine: str) -> None:
    url = new_database()
    (tmp_path / "settings.py").write_text(SETTINGS.format(url=url))
    (tmp_path / "jobs.py").write_text(JOBS)
    project = Project(tmp_path, url if old_engine == "the database" else "")
    project.manage("migrate")
    with project.running("django", "coterie", "run"):
        project.manage("shell", "-c", "import jobs; jobs.while_a_node_runs()")
        assert project.notes(3) == ["acknowledged", "done", "late"]
    project.manage("shell", "-c", "import jobs; jobs.after_it_has_died()")
    time.sleep(LEASE_S)

    project.old = False
    (tmp_path / "upgraded").touch()
    (tmp_path / "notes").unlink()
    if old_engine == "the default file":
        file = tmp_path / ".coterie/django.db"
        elsewhere = file.rename(tmp_path / "in another container")
        assert "0.2 kept its runs in" in project.manage("migrate", status=1)
        elsewhere.rename(file)
        advice = project.manage("migrate", status=1)
        [file_url] = re.findall(r"COTERIE_ENGINE=(\S+)", advice)
        migrate, copy = re.findall("`manage.py (.*?)`", advice.partition("To begin without")[0])
        on_the_file = Project(tmp_path, file_url, old=False)
        settings = write_broken_app(tmp_path)
        assert "nonsense" in on_the_file.manage(migrate, "--settings", settings, status=1)
        on_the_file.manage(migrate)
        project.manage("migrate")
        assert "data copy" in project.manage("coterie", "run", status=2)
        on_the_file.manage(*copy.replace("postgresql://...", url).split())
    project.manage("migrate")
    forgotten = Project(tmp_path, f"sqlite:///{tmp_path}/forgotten.db")
    forgotten.manage("shell", "-c", "import jobs; jobs.after_the_migration()")
    with project.running("celery", "-A", "jobs", "worker"):
        project.notes(4)
        project.manage("migrate")
        project.notes(5)
    assert project.notes(0) == ["chained", "delayed", "forgotten", "late", "outbox"]


def test_migrate_works_before_the_outbox_of_a_project_without_migrations_exists(tmp_path: Path) -> None:
    settings = SETTINGS.format(url=new_database()) + "MIGRATION_MODULES = dict(coterie=None)"
    (tmp_path / "settings.py").write_text(settings)
    (tmp_path / "jobs.py").write_text(JOBS)
    Project(tmp_path, "", old=False).manage("migrate", "--run-syncdb")
