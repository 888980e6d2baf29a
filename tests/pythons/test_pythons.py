"""The README and the simulator on every Python that Coterie supports. `make pythons` installs them."""

from __future__ import annotations

import re
import subprocess
import tomllib
from pathlib import Path

import pytest

pytestmark = pytest.mark.engines

HERE = Path(__file__).parent
ROOT = HERE.parents[1]
CLASSIFIERS = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["classifiers"]
VERSIONS = re.findall(r"Python :: (3\.\d+)", "\n".join(CLASSIFIERS))
SHOP = str(ROOT / "examples" / "shop.py")


def run(version: str, *arguments: str, folder: Path = ROOT, status: int = 0) -> str:
    """Run that Python with `arguments`, and return what it prints."""
    python = ROOT / ".venv" / "pythons" / version / "bin" / "python"
    assert python.exists(), f"Python {version} is not installed: run `make pythons`"
    ran = subprocess.run([python, *arguments], cwd=folder, capture_output=True, text=True, check=False)
    assert ran.returncode == status, ran.stdout + ran.stderr
    return ran.stdout


def run_tests(version: str, folder: Path, *tests: str) -> None:
    printed = run(version, "-m", "pytest", "-q", "-pno:cacheprovider", f"--basetemp={folder}", *tests)
    assert "skipped" not in printed.splitlines()[-1], printed


@pytest.mark.parametrize("version", VERSIONS)
def test_the_readme(version: str, tmp_path: Path) -> None:
    programs = "tests/docs/test_examples.py::test_examples_run[README.md]"
    run_tests(version, tmp_path, programs, "tests/integration/test_readme.py")
    main_job = run(version, str(ROOT / "examples" / "main_job.py"), "--orders", "300", folder=tmp_path)
    assert "The books balance." in main_job


@pytest.mark.parametrize("version", VERSIONS)
def test_what_stands_on_the_internals_of_python(version: str, tmp_path: Path) -> None:
    parts = ("parity", "loop", "tasks", "hosts", "modules", "files", "system")
    simulator = (f"tests/simulation/test_{part}.py" for part in parts)
    run_tests(version, tmp_path, *simulator, "tests/unit/engines/common/test_wire_steps.py")


@pytest.mark.parametrize("version", VERSIONS)
def test_synchronous_code(version: str, tmp_path: Path) -> None:
    """These Pythons have no SQLAlchemy, so the one test that needs it runs only in `make test`."""
    run_tests(version, tmp_path, "tests/integration/tasks/test_sync.py", "-knot shares_no_connection")


@pytest.mark.parametrize("version", VERSIONS)
def test_the_simulator_passes_the_shop_and_fails_it_on_a_weak_engine(version: str, tmp_path: Path) -> None:
    sim = ("-m", "coterie", "sim", SHOP, "--jobs", "1", "--time", "10s", "--universes", "3")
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
def test_a_program_in_newer_syntax(program: str, version: str, tmp_path: Path) -> None:
    """The programs are kept as text, since the checks of the project read all Python files with 3.11."""
    (tmp_path / "program.py").write_text((HERE / f"{program}.txt").read_text())
    run(version, "program.py", folder=tmp_path)
    run(version, "-m", "coterie", "sim", "program.py", "--universes", "1", "--time", "5s", folder=tmp_path)
