"""`coterie init`: what it advises works, and it replaces nothing."""

import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest
from process_harness import Coterie, clean_environment, command

pytestmark = pytest.mark.nightly


def python(folder: Path, *words: str) -> str:
    environment = clean_environment(folder)
    done = subprocess.run(
        (sys.executable, *words), cwd=folder, env=environment, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def test_the_project_runs_and_passes_its_test(start: Callable[..., Coterie], tmp_path: Path) -> None:
    assert "coterie up --nodes 1 --reload" in command("init", "--name", "shop", folder=tmp_path).stdout
    assert "1 passed" in python(tmp_path, "-m", "pytest")
    up = start("up", "--nodes", "1", "--reload", "--http", "127.0.0.1:0", "--json")
    up.wait_event("ready", node="shop-1")
    assert python(tmp_path, "tasks.py") == "Hello, Ada!\n"


@pytest.mark.parametrize("link", [False, True])
def test_nothing_is_written_if_a_file_exists(link: bool, tmp_path: Path) -> None:
    (mine := tmp_path / "shop/test_tasks.py").parent.mkdir()
    if link:
        mine.symlink_to(tmp_path / "nowhere")
    else:
        mine.write_text("mine")
    done = command("init", "shop", folder=tmp_path)
    assert done.returncode == 1
    assert "already exist: shop/test_tasks.py" in done.stderr
    assert sorted(tmp_path.rglob("*")) == [mine.parent, mine]
    assert link or mine.read_text() == "mine"
