"""Commands inside ordinary programs: forks, missing extras, edited files, Django, and killed parents."""

import os
import signal
import subprocess
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace

import httpx
import psutil
import pytest
from process_harness import PATIENCE_S, Coterie, alive, clean_environment, command, eventually

from coterie import App
from coterie.errors import InvalidArgument
from coterie.testing import Cluster

pytestmark = pytest.mark.nightly

Start = Callable[..., Coterie]
RUN = ("run", "shop.py", "--http", "127.0.0.1:0", "--json")

SHOP = """
import asyncio, multiprocessing, pathlib, sys, time
from coterie import App
from coterie.services import service

app = App("shop")

@service(app)
class Work:
    async def greet(self) -> str:
        return "hello"

    async def slow(self) -> str:
        pathlib.Path("began").touch()
        while not pathlib.Path("go").exists():
            await asyncio.sleep(0.01)
        return "finished"

    async def handled(self) -> str:
        return repr(sys.exception())

    def fork(self) -> list[int | None]:
        codes = []
        for wait_s in (0, 0.2):  # The first child gets its signal before it has run a line.
            child = multiprocessing.get_context("fork").Process(target=time.sleep, args=(10,))
            child.start()
            time.sleep(wait_s)
            child.terminate()
            child.join()
            codes.append(child.exitcode)
        return codes
"""


def call(address: str, method: str) -> object:
    return httpx.post(f"{address}/Work/{method}", json={}, timeout=PATIENCE_S).json()


def save(path: Path, text: str) -> None:
    path.with_suffix(".new").write_text(text)
    path.with_suffix(".new").replace(path)


def without(package: str, folder: Path) -> dict[str, str]:
    """Return the environment of a process that cannot import `package`."""
    (folder / f"{package}.py").write_text(f"raise ModuleNotFoundError(name={package!r})")
    return {"PYTHONPATH": os.pathsep.join([str(folder), *sys.path])}


def test_a_signal_to_a_forked_child_ends_the_child_and_not_the_node(start: Start, tmp_path: Path) -> None:
    save(tmp_path / "shop.py", SHOP)
    node = start(*RUN)
    address = node.wait_event("ready")["http"]
    assert call(address, "fork") == [-signal.SIGTERM] * 2
    assert call(address, "greet") == "hello"
    node.signal(signal.SIGTERM)
    assert node.wait() == 0


def test_a_missing_uvloop_is_not_chained_to_the_errors_of_the_program(tmp_path: Path) -> None:
    save(tmp_path / "shop.py", SHOP)
    node = Coterie(RUN, tmp_path, without("uvloop", tmp_path))
    try:
        assert call(node.wait_event("ready")["http"], "handled") == "None"
    finally:
        node.close()


def test_reload_drains_the_node_and_survives_a_syntax_error(start: Start, tmp_path: Path) -> None:
    save(program := tmp_path / "shop.py", SHOP)
    run = start(*RUN, "--reload")
    first = run.wait_event("ready")
    with ThreadPoolExecutor() as pool:
        slow = pool.submit(call, first["http"], "slow")
        eventually((tmp_path / "began").exists, "the call begins")
        save(program, "def (")
        assert run.wait_event("reloading")["files"] == [str(program)]
        run.wait_event("draining")
        (tmp_path / "go").touch()
        assert slow.result() == "finished"
    run.wait_event("waiting")
    assert "SyntaxError" in run.events[-2]["error"]["message"]
    assert not alive(first["pid"])

    save(program, SHOP.replace("hello", "howdy"))
    second = run.wait_event("ready")
    assert call(second["http"], "greet") == "howdy"
    run.signal(signal.SIGINT)
    assert run.wait() == 0
    assert run.events[-1]["event"] == "stopped"
    assert not alive(second["pid"])


def test_reload_without_watchfiles_names_the_extra(tmp_path: Path) -> None:
    ran = command(*RUN, "--reload", folder=tmp_path, environment=without("watchfiles", tmp_path))
    assert ran.returncode == 2
    assert "coterie[reload]" in ran.stdout + ran.stderr


PROJECT = {
    "manage.py": """
import os, sys
from django.core.management import execute_from_command_line
os.environ.setdefault("DJANGO_SETTINGS_MODULE", "settings")
execute_from_command_line(sys.argv)
""",
    "settings.py": """
SECRET_KEY = "for a test"
INSTALLED_APPS = [f"django.contrib.{each}" for each in ("auth", "contenttypes")] + ["coterie.django", "shop"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "site.db"}}
DEFAULT_AUTO_FIELD = "django.db.models.AutoField"
""",
    "shop/models.py": """
from django.db import models

class Order(models.Model):
    user = models.ForeignKey("auth.User", models.CASCADE)
""",
    "shop/tasks.py": """
from coterie.django import app
from .models import Order

@app.task
def welcome(recipient: str) -> None: ...
""",
}


def test_a_django_project_is_compared_with_its_old_revision(tmp_path: Path) -> None:
    def run(*words: str) -> subprocess.CompletedProcess[str]:
        environment = clean_environment(tmp_path)
        return subprocess.run(
            words, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False
        )

    (tmp_path / "site/shop").mkdir(parents=True)
    for name, text in PROJECT.items():
        (tmp_path / "site" / name).write_text(text)
    for words in ("init", "add .", "-c user.name=Ada -c user.email=ada@example.org commit -m first"):
        run("git", *words.split()).check_returncode()
    check = (sys.executable, "site/manage.py", "coterie", "check", "--against", "git:HEAD")
    assert (same := run(*check)).stdout == "no change affects other nodes\n", same.stderr
    save(tmp_path / "site/shop/tasks.py", PROJECT["shop/tasks.py"].replace("recipient", "the_address"))
    changed = run(*check)
    assert changed.returncode == 1
    assert "welcome" in changed.stdout


SPINNING = """
from coterie.testing.simulation.universes.fork_server import Target, run_pinned
from coterie.testing.simulation.universes.universe import UniverseRequest, UniverseSettings

async def scenario(world):
    while True:
        pass

if __name__ == "__main__":
    run_pinned(Target("spinning:scenario"), UniverseRequest(seed=0), UniverseSettings(timeout_s=3600))
"""


@pytest.mark.parametrize("victim", ["caller", "fork server"])
def test_a_universe_that_spins_ends_when_an_ancestor_is_killed(victim: str, tmp_path: Path) -> None:
    save(tmp_path / "spinning.py", SPINNING)
    with subprocess.Popen([sys.executable, "spinning.py"], cwd=tmp_path) as started:
        caller = psutil.Process(started.pid)

        def universes() -> list[psutil.Process]:
            return [each for server in caller.children() for each in server.children()]

        eventually(lambda: any(each.cpu_times().user > 0.2 for each in universes()), "a universe spins")
        (server,), (universe,) = caller.children(), universes()
        try:
            (caller if victim == "caller" else server).kill()
            eventually(lambda: not alive(universe.pid) and not alive(server.pid), "both end")
        finally:
            if alive(universe.pid):
                universe.kill()


def test_sync_refuses_eventlet_by_name(monkeypatch: pytest.MonkeyPatch) -> None:
    """A real monkey patch cannot be undone, so a stand-in says that it has happened."""
    app = App("green")

    @app.task
    def welcome() -> None: ...

    with Cluster(app, nodes=1).sync, monkeypatch.context() as patched:
        patched.setitem(sys.modules, "eventlet.patcher", SimpleNamespace(is_monkey_patched=lambda _: True))
        with pytest.raises(InvalidArgument, match="eventlet"):
            welcome.sync.start()
