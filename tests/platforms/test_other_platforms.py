"""A newcomer's first steps under an emulation of macOS, and the refusal of Windows."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
from celery_adapter.integration.workers import CELERY, PATIENCE_S, WAIT, imported_shop, started_worker

pytestmark = pytest.mark.ci

PROGRAM = """
import subprocess, sys
from coterie import App

app = App("orders")

@app.task(process=True, memory_mb=500)
def platform() -> str:
    return sys.platform

if __name__ == "__main__":
    with subprocess.Popen([sys.executable, "-m", "coterie", "run", "orders.py", "--http", "off"]) as node:
        try:
            print(platform.sync.start().result(timeout_s=100))
        finally:
            node.terminate()
"""


@pytest.fixture
def macos(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the processes that the test starts see macOS."""
    if sys.platform != "darwin":
        monkeypatch.setenv("PYTHONPATH", str(Path(__file__).with_name("like_macos")), prepend=os.pathsep)


def run(*command: str, cwd: Path) -> subprocess.CompletedProcess[str]:
    return subprocess.run(command, cwd=cwd, capture_output=True, text=True, timeout=PATIENCE_S, check=False)


@pytest.mark.usefixtures("macos")
def test_on_macos_two_processes_share_sqlite_in_a_deep_folder(tmp_path: Path) -> None:
    folder = tmp_path / "Library" / ("CloudStorage" * 8)
    folder.mkdir(parents=True)
    (folder / "orders.py").write_text(PROGRAM)
    ran = run(sys.executable, "orders.py", cwd=folder)
    assert ran.returncode == 0, ran.stderr
    assert "darwin" in ran.stdout.split()


@pytest.mark.usefixtures("macos")
def test_on_macos_a_celery_worker_names_a_pool_that_works(tmp_path: Path) -> None:
    with imported_shop(tmp_path) as shop:
        refused = run(*CELERY, "worker", cwd=tmp_path)
        assert refused.returncode == 1
        assert "--pool threads" in refused.stderr
        with started_worker(shop, "--pool", "threads"):
            assert shop.add.delay(1, 2).get(**WAIT) == 3


def test_on_windows_the_import_names_wsl(tmp_path: Path) -> None:
    ran = run(sys.executable, "-c", "import sys; sys.platform = 'win32'; import coterie", cwd=tmp_path)
    assert "ImportError" in ran.stderr
    assert "WSL 2" in ran.stderr
