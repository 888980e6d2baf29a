"""Markers sort the tests into tiers, and a run says what it cost and what it did not test."""

import os
import re
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path

import pytest

pytestmark = pytest.mark.nightly

TESTS = """
import time
from pathlib import Path

import pytest
from requirements import program

from lab.servers import LabError, find

def fails_once(name):
    first = not Path(name).exists()
    Path(name).touch()
    assert not first

def test_plain():
    fails_once("plain")

def test_finds_no_server_that_it_has_not_named():
    with pytest.raises(LabError, match="needs-the-mark-servers"):
        find("postgres")

@pytest.mark.end_to_end
@pytest.mark.ci
def test_whole():
    until = time.process_time() + 0.5
    while time.process_time() < until:
        pass

@pytest.mark.ci
@pytest.mark.parametrize("seeds", [1, pytest.param(9, marks=pytest.mark.nightly)])
def test_long(seeds):
    pass

@pytest.mark.ci
def test_lacks_a_program():
    program("no-such-program")

@pytest.mark.end_to_end
@pytest.mark.servers("postgress")
def test_misspelt():
    pass

@pytest.mark.servers
@pytest.mark.parametrize("engine", ["sqlite", "postgres", "spanner+postgres"])
def test_on(engine):
    fails_once(engine)
"""


def run(
    tier: str, folder: Path, *options: str, files: Mapping[str, str] = {"core/test_sample.py": TESTS}
) -> str:
    for name, text in files.items():
        (folder / "tests" / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / "tests" / name).write_text(text)
    command = [sys.executable, "-m", "pytest", "-p", "gate", "--tier", tier, "-rA", "--tb=line", *options]
    environment = {name: value for name, value in os.environ.items() if name != "COTERIE_LAB_POSTGRES"}
    environment |= {"PYTHONPATH": os.pathsep.join(sys.path), "COTERIE_LAB_SPANNER": "nowhere"}
    return subprocess.run(
        command, cwd=folder, env=environment, capture_output=True, text=True, check=False
    ).stdout


def named(word: str, printed: str) -> set[str]:
    return set(re.findall(rf"{word} tests/[\w/]+/test_sample.py::(\S+)", printed))


def test_the_fast_tier_reports_its_cpu_time_and_what_it_left_out(tmp_path: Path) -> None:
    printed = run("fast", tmp_path, "-n2")
    assert named("PASSED", printed) == {"test_whole", "test_finds_no_server_that_it_has_not_named"}, printed
    assert named("FAILED", printed) == {"test_plain", "test_on[sqlite]"}
    assert named("ERROR", printed) == {"test_misspelt"}
    assert "there is no server 'postgress'" in printed
    assert "3  of the tests of `make test-slow`\n      2  of the tests of `make test-all`" in printed
    [cpu_s] = re.findall(r"([\d.]+) s  tests/core/test_sample.py::test_whole", printed)
    assert float(cpu_s) >= 0.5


def test_the_slow_tier_fails_without_a_program_and_repeats_only_tests_with_servers(tmp_path: Path) -> None:
    printed = run("slow", tmp_path)
    assert named("PASSED", printed) == {"test_long[1]", "test_on[postgres]"}, printed
    assert named("FLAKY, and repeated:", printed) == {"test_on[postgres]"}
    assert named("FAILED", printed) == {"test_lacks_a_program"}
    assert "NOT TESTED: no-such-program is not installed" in printed


def test_a_run_of_all_tests_lists_what_is_missing(tmp_path: Path) -> None:
    printed = run("all", tmp_path)
    assert {"test_whole", "test_long[1]", "test_long[9]"} < named("PASSED", printed), printed
    missing = printed.partition("! NOT TESTED: 2 skipped !")[2]
    assert "1  no-such-program is not installed" in missing
    assert "1  COTERIE_LAB_SPANNER=nowhere is not an executable program" in missing
    assert "No test was left out" in printed


@pytest.mark.parametrize("tier", ["fast", "slow"])
def test_a_tier_does_not_import_a_file_of_another_tier(tier: str, tmp_path: Path) -> None:
    text = "import pytest, not_installed\npytestmark = pytest.mark.nightly\n"
    printed = run(tier, tmp_path, files={"events/test_sample.py": text})
    assert "not_installed" not in printed
    assert "1  whole files" in printed


def test_the_deployment_tests_start_first(tmp_path: Path) -> None:
    text = "def test_plain(): pass"
    printed = run("all", tmp_path, files={"core/test_core.py": text, "deployment/test_sample.py": text})
    assert re.findall(r"PASSED tests/(\w+)", printed) == ["deployment", "core"]
