"""Django projects run in the simulator as they are, with one Django for all hosts."""

import os
import re
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from coterie.testing.simulation import UniverseSettings

pytestmark = pytest.mark.ci

CALM = "--universes 1 --time 3s --nodes 1 --faults none"
PROJECT = {
    "settings.py": """
INSTALLED_APPS = ["coterie.django", "blog"]
ROOT_URLCONF, ALLOWED_HOSTS, SECRET_KEY = "blog.views", ["*"], "secret"
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "blog.sqlite3"}}
""",
    "blog/__init__.py": "",
    "blog/models.py": """
import time
from django.db import models
class Post(models.Model):
    is_published = models.BooleanField(default=False)
    written_at = models.FloatField(default=time.time)
""",
    "blog/views.py": """
import time
from django.http import HttpResponse
from django.urls import path
from .models import Post
urlpatterns = [path("", lambda request: HttpResponse(view(request)))]
""",
    "blog/simulation.py": """
import socket, time
from django.test import Client
from coterie.django import app
from coterie.testing import Simulation
from .models import Post
sim = Simulation(app)
""",
}
WRITER = {"blog/simulation.py": "@sim.workload(clients=2)\ndef writer(): Post.objects.create()\n"}
POSTGRES = 'DATABASES = {"default": {"ENGINE": "django.db.backends.postgresql", "NAME": "blog"}}\n'
CELERY = {
    "settings.py": 'CELERY_BROKER_URL = "coterie://"\nCELERY_BROKER_POOL_LIMIT = 1',
    "blog/__init__.py": """
from celery import Celery
celery = Celery("blog")
celery.config_from_object("django.conf:settings", namespace="CELERY")
""",
    "blog/simulation.py": """
from .tasks import publish
@sim.workload(clients=2)
def writer():
    publish.delay()
""",
}


def project_with(additions: dict[str, str]) -> dict[str, str]:
    return {name: PROJECT.get(name, "") + additions.get(name, "") for name in PROJECT | additions}


def simulate(folder: Path, files: dict[str, str], options: str = CALM) -> subprocess.CompletedProcess[str]:
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)
    return subprocess.run(
        [sys.executable, "-m", "django", "coterie", "sim", "--shrink=0", "--jobs=1", *options.split()],
        cwd=folder,
        env={**os.environ, "DJANGO_SETTINGS_MODULE": "settings"},
        capture_output=True,
        text=True,
        check=False,
    )


@pytest.mark.nightly
def test_an_ordinary_project_needs_no_workaround(tmp_path: Path) -> None:
    """Each workload checks one thing. They share a simulation, because starting it takes most of the time."""
    settings = """
MIGRATION_MODULES = {"coterie": None}
CACHES = {"default": {"BACKEND": "django.core.cache.backends.redis.RedisCache"}}
CACHES["default"]["LOCATION"] = "rediss://:secret@cache.example.com/1"
"""
    views = """
def view(request):
    time.sleep(1)
    return 1 / int(request.GET["divisor"])
"""
    simulation = """
import threading, traceback
from django.core import mail
from django.core.cache import cache

@app.task
def notify() -> None:
    before = time.monotonic()
    mail.send_mail(socket.gethostname(), "", "blog@example.org", ["ada@example.org"])
    assert time.monotonic() >= before + 0.0009
    cache.set("sender", socket.gethostname())

@sim.workload
def subscriber():
    notify.sync()

@sim.eventually
def promises_see_mail_and_redis():
    assert mail.outbox[0].subject == cache.get("sender") == "node-1"

@sim.workload
def defaults_use_virtual_time():
    assert abs(Post.objects.create().written_at - time.time()) < 10

@sim.workload
def imports_add_no_frames():
    try:
        __import__("blog.missing")
    except ImportError as error:
        assert len(traceback.extract_tb(error.__traceback__)) == 1

sim.expected_error(ZeroDivisionError)

@sim.workload(pause_s=0)
def failing_request():
    assert Client(raise_request_exception=False).get("/?divisor=0").status_code == 500

@sim.workload(pause_s=0)
def errors_of_other_hosts_are_not_seen():
    time.sleep(0.3)
    assert Client(raise_request_exception=False).get("/?divisor=1").exc_info is None

async def hostname():
    return socket.gethostname()

@sim.workload
def threads_use_the_connection_of_their_host():
    found = []
    thread = threading.Thread(target=lambda: found.append(app.sync(hostname)()))
    thread.start()
    thread.join()
    assert found == [socket.gethostname()]
"""
    files = project_with({"settings.py": settings, "blog/views.py": views, "blog/simulation.py": simulation})
    ended = simulate(tmp_path, files)
    assert ended.returncode == 0, ended.stdout + ended.stderr
    assert " done)" in ended.stdout
    assert "never" not in ended.stdout
    assert not (tmp_path / "blog.sqlite3").exists()


@pytest.mark.nightly
@pytest.mark.servers("postgres")
@pytest.mark.parametrize(
    "additions",
    [
        {"settings.py": POSTGRES, "psycopg.py": "raise ImportError"},
        {"settings.py": POSTGRES + 'DATABASES["default"]["OPTIONS"] = {"pool": True}'},
    ],
    ids=["psycopg2", "pool"],
)
def test_each_host_reaches_postgresql(tmp_path: Path, additions: dict[str, str]) -> None:
    ended = simulate(tmp_path, project_with(WRITER | additions), "--universes 3 --time 10s --faults kill")
    assert ended.returncode == 0, ended.stdout + ended.stderr


@pytest.mark.nightly
@pytest.mark.parametrize("is_atomic", [False, True])
def test_a_killed_request_loses_its_task_unless_it_is_atomic(tmp_path: Path, is_atomic: bool) -> None:
    settings = f'DATABASES["default"].update(ATOMIC_REQUESTS={is_atomic}, OPTIONS={{"timeout": 60}})'
    views = """
from coterie.django import app, db
@app.task
def publish(post: int) -> None:
    Post.objects.filter(pk=post).update(is_published=True)
def view(request):
    db.start(publish, Post.objects.create().pk)
"""
    simulation = """
from . import views
@sim.workload(clients=2)
def writer():
    Client().post("/")
@sim.eventually(within_s=60)
def all_are_published():
    assert not Post.objects.filter(is_published=False).exists()
"""
    files = project_with({"settings.py": settings, "blog/views.py": views, "blog/simulation.py": simulation})
    ended = simulate(tmp_path, files, "--universes 10 --time 10s --nodes 1 --faults aimed")
    assert ended.returncode == (not is_atomic), ended.stdout + ended.stderr
    assert ("eventually all_are_published" in ended.stdout) == (not is_atomic)


@pytest.mark.nightly
def test_celery_sends_the_same_messages_for_a_seed(tmp_path: Path) -> None:
    tasks = """
from celery import shared_task
@shared_task(bind=True)
def publish(self):
    raise ValueError(self.request.reply_to)
"""
    files = project_with(CELERY | {"blog/tasks.py": tasks})
    found = simulate(tmp_path, files)
    files["blog/__init__.py"] = "padding = [{} for _ in range(99_999)]" + files["blog/__init__.py"]
    replayed = simulate(tmp_path, files, f"{CALM} --replay 0")
    reply_to = re.search(r"ValueError: ([-0-9a-f]{36})", found.stdout)
    assert reply_to is not None, found.stdout + found.stderr
    assert reply_to[1] in replayed.stdout


@pytest.mark.nightly
def test_killed_senders_block_nobody_and_untried_celery_tasks_are_listed(tmp_path: Path) -> None:
    tasks = """
from celery import shared_task
@shared_task
def publish(): ...
@shared_task
def retract(): ...
"""
    files = project_with(CELERY | {"blog/tasks.py": tasks})
    ended = simulate(tmp_path, files, "--universes 6 --time 10s --nodes 1 --faults aimed")
    assert ended.returncode == 0, ended.stdout + ended.stderr
    assert "never ran: task blog.tasks.retract\n" in ended.stdout


@pytest.mark.nightly
def test_migrations_may_take_longer_than_a_universe(tmp_path: Path) -> None:
    models = f"""
import resource
def compute(**_):
    while sum(resource.getrusage(resource.RUSAGE_SELF)[:2]) < {UniverseSettings().timeout_s + 5}:
        pass
models.signals.post_migrate.connect(compute)
"""
    ended = simulate(tmp_path, project_with(WRITER | {"blog/models.py": models}))
    assert ended.returncode == 0, ended.stdout + ended.stderr


@pytest.mark.servers
@pytest.mark.parametrize(
    "url",
    [
        pytest.param("sqlite+aiosqlite:///stock.db", id="aiosqlite", marks=pytest.mark.ci),
        pytest.param("postgresql+asyncpg://stock@db/stock", id="postgres-asyncpg"),
        pytest.param("postgresql+psycopg://stock@db/stock", id="postgres-psycopg"),
    ],
)
def test_another_app_may_use_async_sqlalchemy(tmp_path: Path, url: str) -> None:
    """The hosts share that app's engine, but none may get another's connection."""
    stock = f"""
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker, create_async_engine
from coterie import App
from coterie.services import service
metadata = sa.MetaData()
taken = sa.Table("taken", metadata, sa.Column("post", sa.Integer))
engine = create_async_engine("{url}")
app = App("stock")
db = app.sqlalchemy(async_sessionmaker(engine), metadata)
@db.transaction
async def insert(session: AsyncSession, post: int) -> None:
    await session.execute(taken.insert().values(post=post))
@service(app)
class Stock:
    async def take(self, post: int) -> None:
        await insert(post)
"""
    simulation = """
import stock
from coterie.django import app, db
from coterie.services import client
from coterie.testing import Simulation
from django.db import transaction
from .models import Post
sim = Simulation(app, stock.app)
remote = client(app, stock.Stock, app="stock")
@Simulation(stock.app).simulated_database
async def tables(_url):
    async with stock.engine.begin() as connection:
        await connection.run_sync(stock.metadata.create_all)
@app.task
async def publish(post: int) -> None:
    await remote.take(post)
@sim.workload
@transaction.atomic
def writer():
    db.start(publish, Post.objects.create().pk)
@sim.eventually(within_s=120)
async def each_post_is_taken_once():
    async with stock.engine.connect() as connection:
        taken = list(await connection.scalars(stock.taken.select()))
    assert taken
    assert sorted(taken) == [post.pk async for post in Post.objects.order_by("pk")]
"""
    files = project_with({"stock.py": stock}) | {"blog/simulation.py": simulation}
    if url.startswith("postgresql"):
        files["settings.py"] += POSTGRES
    ended = simulate(tmp_path, files, "--universes 2 --time 6s --nodes 2 --faults kill")
    assert ended.returncode == 0, ended.stdout + ended.stderr


@pytest.mark.nightly
def test_an_upgrade_is_refused(tmp_path: Path) -> None:
    ended = simulate(tmp_path, project_with(WRITER), "--from git:HEAD")
    assert ended.returncode != 0
    assert "an upgrade of a Django project cannot be simulated" in ended.stderr


@pytest.mark.nightly
def test_the_command_that_repeats_a_failure_names_the_settings(tmp_path: Path) -> None:
    failing = "from coterie import django, testing\ntesting.Simulation(django.app).workload(lambda: 1 / 0)"
    database = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "blog.sqlite3"}}
    settings = f'INSTALLED_APPS = ["coterie.django", "blog"]\nDATABASES = {database}'
    ended = simulate(
        tmp_path, {"settings.py": settings, "blog/__init__.py": "", "blog/simulation.py": failing}
    )
    assert "  DJANGO_SETTINGS_MODULE=settings coterie sim coterie.django.simulation " in ended.stdout


@pytest.mark.nightly
def test_an_app_that_connects_while_django_starts_reaches_no_server(tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listening:
        models = f"import socket\nsocket.create_connection({listening.getsockname()})"
        settings = 'INSTALLED_APPS = ["blog", "coterie.django"]'
        ended = simulate(
            tmp_path, {"settings.py": settings, "blog/__init__.py": "", "blog/models.py": models}
        )
        assert "models.py:2 in <module>" in ended.stdout + ended.stderr
        listening.setblocking(False)
        with pytest.raises(BlockingIOError):
            listening.accept()
