"""Each test belongs to one target, and only those with real servers get a second chance."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

TESTS = """
from pathlib import Path
import pytest
from coterie.testing.lab import LabError
from coterie.testing.lab.registry import find

def fails_once(name):
    first = not Path(name).exists()
    Path(name).touch()
    assert not first

def test_plain():
    fails_once("plain")

@pytest.mark.engines
def test_long():
    fails_once("long")

@pytest.mark.servers
@pytest.mark.parametrize("engine", ["sqlite", "postgres", "postgres+kafka", "consul+nats"])
def test_on(engine):
    fails_once(engine)

def test_finds_no_server_that_it_has_not_named():
    with pytest.raises(LabError, match="needs-the-mark-servers"):
        find("postgres")
"""


@pytest.mark.parametrize(
    ("marks", "failed", "flaky"),
    [
        ("not engines", {"test_plain", "test_on[sqlite]"}, {"test_on[postgres]"}),
        ("engines and not integrations", {"test_long"}, {"test_on[postgres+kafka]"}),
        ("integrations", set(), {"test_on[consul+nats]"}),
    ],
)
def test_only_a_test_with_servers_is_repeated(
    marks: str, failed: set[str], flaky: set[str], tmp_path: Path
) -> None:
    (tmp_path / "test_sample.py").write_text(TESTS)
    ran = subprocess.run(
        [sys.executable, "-m", "pytest", "-p", "gate", "-m", marks, "--tb=line"],
        cwd=tmp_path,
        env={**os.environ, "PYTHONPATH": str(Path(__file__).parents[1])},
        capture_output=True,
        text=True,
        check=False,
    )

    def named(word: str) -> set[str]:
        return {line.split("::")[1].split()[0] for line in ran.stdout.splitlines() if word in line}

    assert (named("FAILED test_"), named("FLAKY")) == (failed, flaky), ran.stdout


def test_the_summary_says_if_spanner_was_not_tested(tmp_path: Path) -> None:
    (tmp_path / "test_sample.py").write_text(
        "import pytest\n@pytest.mark.servers('spanner')\ndef test(): ..."
    )
    printed = subprocess.check_output(
        [sys.executable, "-m", "pytest", "-p", "gate"],
        cwd=tmp_path,
        env={**os.environ, "PYTHONPATH": os.pathsep.join(sys.path), "COTERIE_LAB_SPANNER": "nowhere"},
        text=True,
    )
    assert "! Spanner NOT TESTED: 1 skipped !" in printed
    assert "google-cloud-cli-spanner-emulator" in printed
    assert "passed" not in printed
