"""Coterie on each Python that it supports."""

from __future__ import annotations

import re
import subprocess
import tomllib
from pathlib import Path

import pytest
from requirements import python

pytestmark = pytest.mark.exhaustive

HERE = Path(__file__).parent
ROOT = HERE.parents[1]
CLASSIFIERS = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["classifiers"]
VERSIONS = re.findall(r"Python :: (3\.\d+)", "\n".join(CLASSIFIERS))
OLDEST = VERSIONS[0]
SHOP = str(ROOT / "examples" / "shop.py")
HAS_THE_MARKER = re.compile(r"pytest\.mark\.end_to_end")

each_version = pytest.mark.parametrize("version", VERSIONS)


def run(version: str, *arguments: str, folder: Path = ROOT, status: int = 0) -> str:
    """Run that Python with `arguments`, and return what it prints."""
    ran = subprocess.run(
        [python(version), *arguments], cwd=folder, capture_output=True, text=True, check=False
    )
    assert ran.returncode == status, ran.stdout + ran.stderr
    return ran.stdout


def run_tests(version: str, folder: Path, *tests: str) -> None:
    printed = run(version, "-m", "pytest", "-q", "-pno:cacheprovider", f"--basetemp={folder}", *tests)
    assert "skipped" not in printed.splitlines()[-1], printed


@each_version
def test_the_end_to_end_tests_pass(version: str, tmp_path: Path) -> None:
    """Only the files that have such tests are collected, since the others need more packages."""
    files = [path for path in HERE.parent.rglob("test_*.py") if HAS_THE_MARKER.search(path.read_text())]
    run_tests(version, tmp_path, "-m", "end_to_end", *map(str, files))


@each_version
def test_the_main_job_balances_the_books(version: str, tmp_path: Path) -> None:
    main_job = run(version, str(ROOT / "examples" / "main_job.py"), "--orders", "300", folder=tmp_path)
    assert "The books balance." in main_job


@each_version
def test_code_that_relies_on_python_internals_passes_on_each_version(version: str, tmp_path: Path) -> None:
    parts = ("parity", "loop", "tasks", "hosts", "modules", "files", "system")
    simulator = (f"tests/testing/simulation/test_{part}.py" for part in parts)
    run_tests(version, tmp_path, *simulator, "tests/peers/unit/tcp/test_tcp_portions.py")


@each_version
def test_asyncio_workflows_pass_on_each_python_version(version: str, tmp_path: Path) -> None:
    parts = ("asyncio", "generated", "generators", "unloading")
    run_tests(
        version,
        tmp_path,
        "-mnot exhaustive",
        *(f"tests/core/replay/test_workflow_{part}.py" for part in parts),
    )


@each_version
def test_journals_of_the_oldest_python_replay_right_or_park(version: str, tmp_path: Path) -> None:
    program, journals = str(HERE.parent / "generated_bodies.py"), str(tmp_path / "runs.json")
    run(OLDEST, program, "write", journals)
    right, parked, wrong = map(int, re.findall(r"\d+", run(version, program, "replay", journals)))
    assert wrong == 0
    assert right > 9 * parked, "a new Python parks only runs that depend on the order of asyncio's callbacks"


@each_version
def test_retries_tell_branches_apart_on_each_python_version(version: str, tmp_path: Path) -> None:
    run_tests(version, tmp_path, "-mnot exhaustive", "tests/core/effects/test_ordinary_code.py")


@each_version
def test_the_sync_api_passes_on_each_python_version(version: str, tmp_path: Path) -> None:
    run_tests(version, tmp_path, "tests/core/concurrency/test_sync.py")


@each_version
def test_the_simulator_passes_the_shop_and_fails_it_on_a_weak_engine(version: str, tmp_path: Path) -> None:
    sim = ("-m", "coterie", "sim", SHOP, "--jobs", "1", "--time", "10s", "--universes", "3")
    sim += ("--checks", "lab.judges")
    run(version, *sim, folder=tmp_path)
    printed = run(version, *sim, "--weak", "stale-reads", "--shrink", "2", folder=tmp_path, status=1)
    assert "not repeatable" not in printed
    assert "coterie sim" in printed  # The command that repeats the universe.


@pytest.mark.parametrize(
    ("program", "version"),
    [
        (program, version)
        for program, since in (("type_parameters", "3.12"), ("deferred_annotations", "3.14"))
        for version in VERSIONS[VERSIONS.index(since) :]
    ],
)
def test_a_program_in_newer_syntax_runs_and_simulates(program: str, version: str, tmp_path: Path) -> None:
    """The programs are kept as text, since the checks of the project read all Python files with 3.11."""
    (tmp_path / "program.py").write_text((HERE / f"{program}.txt").read_text())
    run(version, "program.py", folder=tmp_path)
    run(version, "-m", "coterie", "sim", "program.py", "--universes", "1", "--time", "5s", folder=tmp_path)
