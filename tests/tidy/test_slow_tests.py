"""Slow tests are left out only while nothing that they stand on changed since they passed."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

pytest_plugins = ["pytester"]
PLUGIN = Path(__file__).parents[1] / "slow_tests.py"
TESTS = """
import os
import pytest

@pytest.mark.slow("src/coterie/engines/{engine}")
@pytest.mark.parametrize("engine", ["nats"])
def test_slow(engine): assert not os.path.exists("broken")

def test_quick(): pass
"""


@pytest.fixture(autouse=True)
def project(pytester: pytest.Pytester, monkeypatch: pytest.MonkeyPatch) -> None:
    """Make a project with an engine, a slow test and a quick one, which have all passed."""
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    pytester.makeini("[pytest]\naddopts = -p xdist\ntestpaths = tests\nmarkers = slow(*folders)")
    for name, text in {
        "constraints.txt": "",
        "src/coterie/engines/common/a.py": "",
        "src/coterie/engines/etcd/a.py": "",
        "src/coterie/engines/nats/a.py": "",
        "src/coterie/ports/a.py": "",
        "src/coterie/testing/lab/a.py": "",
        "tests/conftest.py": "pytest_plugins = ['selection']",
        "tests/last_full_run.json": "{}",
        "tests/nats/test_it.py": TESTS,
    }.items():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text(text)
    shutil.copy(PLUGIN, "tests/selection.py")
    pytester.runpytest("--all").assert_outcomes(passed=2)


def write(name: str) -> None:
    Path(name).write_text("changed = True")


def test_a_slow_test_is_left_out_until_something_changes_that_it_stands_on(pytester: pytest.Pytester) -> None:
    write("src/coterie/engines/etcd/a.py")
    for arguments in ([], ["-n", "1"]):
        done = pytester.runpytest("-ra", *arguments)
        done.assert_outcomes(passed=1, skipped=1)
        done.stdout.fnmatch_lines("*SKIPPED*left to `make test-all`: src/coterie/engines/nats*")
    pytester.runpytest("tests/nats").assert_outcomes(passed=2)
    for name in ("src/coterie/engines/nats/new.py", "src/coterie/ports/new.py", "tests/nats/new.py"):
        write(name)
        pytester.runpytest().assert_outcomes(passed=2)
        Path(name).unlink()


def test_a_part_is_no_full_run(pytester: pytest.Pytester) -> None:
    write("src/coterie/ports/a.py")
    pytester.runpytest("--all", "-k", "quick").assert_outcomes(passed=1, deselected=1)
    pytester.runpytest("--all", "tests/nats").assert_outcomes(passed=2)
    pytester.runpytest("--all", "--collect-only").assert_outcomes()
    pytester.runpytest("--all", "--deselect", "tests/nats/test_it.py::test_slow").assert_outcomes(passed=1)
    pytester.runpytest().assert_outcomes(passed=2)


def test_a_slow_test_that_failed_runs_until_a_pass_is_recorded(pytester: pytest.Pytester) -> None:
    write("broken")
    pytester.runpytest("--all", "-n", "1").assert_outcomes(passed=1, failed=1)
    pytester.runpytest("--record").assert_outcomes(passed=1, failed=1)
    Path("broken").unlink()
    pytester.runpytest().assert_outcomes(passed=2)
    pytester.runpytest("--record").assert_outcomes(passed=2)
    pytester.runpytest().assert_outcomes(passed=1, skipped=1)
