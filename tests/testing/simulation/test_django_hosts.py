"""Each host of a Django program has its own Django, and its own copy of what builds on it."""

from __future__ import annotations

import os
import socket
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

FILES = {
    "site-packages/plugin/__init__.py": "",
    "site-packages/plugin/signals.py": "from django.dispatch import Signal\nvisited = Signal()",
    "site-packages/late.py": "from django.core.cache import cache",
    "settings.py": """
INSTALLED_APPS = ["django.contrib.contenttypes", "django.contrib.auth", "coterie.django", "blog"]
ROOT_URLCONF, ALLOWED_HOSTS, SECRET_KEY = "blog.views", ["*"], "secret"
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "blog.sqlite3"}}
""",
    "blog/__init__.py": "",
    "blog/models.py": """
from django.db import models
class Post(models.Model):
    author = models.ForeignKey("auth.User", models.CASCADE)
""",
    "blog/views.py": """
import socket
from django.http import HttpResponse
from django.urls import path
from late import cache
urlpatterns = [path("", lambda request: HttpResponse(cache.get_or_set("host", socket.gethostname)))]
""",
    "blog/simulation.py": """
import socket
import coterie.django
from django.contrib.auth.models import User
from django.test import Client
from coterie.testing import Simulation
from plugin.signals import visited
from .models import Post

app, HOST = coterie.django.app, socket.gethostname()
visited.connect(lambda **_: HOST, weak=False)

@app.task
def look() -> None:
    from django.apps import apps
    assert apps.get_model("blog.Post") is Post and coterie.django.app is app
    assert Client().get("/").content.decode() == HOST == socket.gethostname()
    assert [answer for _, answer in visited.send(None)] == [HOST]

@Simulation(app).workload(clients=2)
def reader() -> None:
    Post.objects.create(author=User.objects.get_or_create(username="ann")[0])
    look.function()
    look.sync()
""",
}


def simulate(folder: Path, files: dict[str, str]) -> subprocess.CompletedProcess[str]:
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)
    options = "--universes 1 --time 5s --nodes 2 --faults kill --intensity 3 --shrink 0"
    return subprocess.run(
        [sys.executable, "-m", "django", "coterie", "sim", *options.split()],
        cwd=folder,
        env={**os.environ, "DJANGO_SETTINGS_MODULE": "settings", "PYTHONPATH": "site-packages"},
        capture_output=True,
        text=True,
        check=False,
    )


def test_hosts_share_no_cache_signal_or_model(tmp_path: Path) -> None:
    ended = simulate(tmp_path, FILES)
    assert ended.returncode == 0, ended.stdout + ended.stderr
    assert " done)" in ended.stdout
    assert not (tmp_path / "blog.sqlite3").exists()


def test_the_command_that_repeats_a_failure_names_the_settings(tmp_path: Path) -> None:
    failing = "from coterie import django, testing\ntesting.Simulation(django.app).workload(lambda: 1 / 0)"
    database = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "blog.sqlite3"}}
    settings = f'INSTALLED_APPS = ["coterie.django", "blog"]\nDATABASES = {database}'
    ended = simulate(
        tmp_path, {"settings.py": settings, "blog/__init__.py": "", "blog/simulation.py": failing}
    )
    assert "  DJANGO_SETTINGS_MODULE=settings coterie sim coterie.django.simulation " in ended.stdout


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
