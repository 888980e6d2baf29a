"""Real processes obey SIGTERM from their first moment, wait for their tasks, and stop at a second signal."""

import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import psutil
import pytest
from commands import coterie
from requirements import program, require_network_namespaces

pytestmark = pytest.mark.ci

PROGRAM = """
import asyncio, os, pathlib, time
from coterie import App

app = App("reports")
web = app.asgi()

def wait_for(name):
    pathlib.Path("waiting").touch()
    while not os.path.exists(name):
        time.sleep(0.05)

@app.task
def export() -> None:
    wait_for("released")

@app.task
async def block() -> None:
    wait_for("never")

@app.task
async def block_later() -> None:
    await asyncio.to_thread(wait_for, "released")
    pathlib.Path("blocked").touch()
    wait_for("never")

if "SLOW_IMPORT" in os.environ:
    wait_for("never")
"""
TEST_CLIENT = """
from starlette.testclient import TestClient
import reports

with TestClient(reports.web):
    while not reports.os.path.exists("waiting"):
        reports.time.sleep(0.05)
"""
RUN = ("coterie", "run", "reports.py", "--http=off")
UVICORN = ("uvicorn", "reports:web", "--uds=socket", "--lifespan=on")


def until(condition: Callable[[], object]) -> None:
    while not condition():
        time.sleep(0.05)


@contextmanager
def waiting(folder: Path, *command: str) -> Iterator[subprocess.Popen[bytes]]:
    with (folder / "log").open("w") as log, subprocess.Popen(command, cwd=folder, stderr=log) as process:
        try:
            until(lambda: (folder / "waiting").exists() or process.poll() is not None)
            assert process.poll() is None, (folder / "log").read_text()
            yield process
        finally:
            process.kill()


def start(folder: Path, task: str) -> None:
    code = f"import reports; reports.{task}.sync.options(id='ledger').start()"
    subprocess.run([sys.executable, "-c", code], cwd=folder, check=True)


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    (tmp_path / "reports.py").write_text(PROGRAM)
    return tmp_path


@pytest.mark.parametrize("server", [RUN, UVICORN], ids=["run", "uvicorn"])
def test_a_second_signal_stops_a_node_that_waits_for_a_task(folder: Path, server: tuple[str, ...]) -> None:
    start(folder, "export")
    with waiting(folder, sys.executable, "-m", *server) as node:
        node.terminate()
        until(lambda: "waits for these runs: export/ledger" in (folder / "log").read_text())
        node.terminate()
        until(lambda: "steps will start over: export/ledger" in (folder / "log").read_text())
        node.wait()

    (folder / "waiting").unlink()
    with waiting(folder, sys.executable, "-m", *RUN):
        shown = coterie("runs", "show", "reports.py", "export/ledger", cwd=folder).stdout
    assert ["interruptions", "1"] in [line.replace(":", "").split() for line in shown.splitlines()]


def test_a_second_signal_stops_a_node_whose_event_loop_is_blocked(folder: Path) -> None:
    start(folder, "block")
    with waiting(folder, sys.executable, "-m", *RUN) as node:
        node.terminate()
        node.send_signal(signal.SIGINT)
        assert node.wait() > 128
    assert "the event loop is blocked" in (folder / "log").read_text()


@pytest.mark.nightly
def test_a_second_signal_stops_a_server_whose_event_loop_is_blocked_while_its_node_stops(
    folder: Path,
) -> None:
    start(folder, "block_later")
    with waiting(folder, sys.executable, "-m", *UVICORN) as server:
        server.terminate()
        until(lambda: "waits for these runs" in (folder / "log").read_text())
        (folder / "released").touch()
        until((folder / "blocked").exists)
        server.terminate()
        assert server.wait() == 128 + signal.SIGTERM


@pytest.mark.nightly
def test_a_cancelled_task_that_is_stuck_in_a_thread_lets_the_node_stop(folder: Path) -> None:
    start(folder, "export")
    with waiting(folder, sys.executable, "-m", *RUN) as node:
        node.terminate()
        until(lambda: "waits for these runs" in (folder / "log").read_text())
        coterie("runs", "cancel", "reports.py", "export/ledger", "--yes", cwd=folder)
        node.wait()


@pytest.mark.nightly
def test_a_test_client_does_not_wait_for_a_task_without_a_limit(folder: Path) -> None:
    start(folder, "export")
    with waiting(folder, sys.executable, "-c", TEST_CLIENT) as process:
        assert process.wait() == 0


def test_the_first_process_of_a_container_obeys_sigterm_while_it_imports(folder: Path) -> None:
    require_network_namespaces()
    container = (program("unshare"), "--pid", "--fork", "--kill-child", "env", "SLOW_IMPORT=1")
    with waiting(folder, *container, sys.executable, "-m", *RUN) as process:
        (first_process,) = psutil.Process(process.pid).children()
        first_process.terminate()
        assert process.wait() == 143
