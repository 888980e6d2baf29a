"""Generated values have the digests of the previous release, and neither release misreads the other."""

import json
import os
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest
from releases import environment, folder_of, python

from coterie._core.version import PREVIOUS_RELEASE

pytestmark = pytest.mark.ci

SEALED = "c9"
"""How the bytes of a value with tags begin."""


def outcomes(count: int, source: str, of_other: object) -> dict[str, dict[str, str]]:
    """Both releases run with this Python and its libraries, so that a seed draws the same value."""
    first = os.environ.get("COTERIE_TEST_SEED", "0")
    command = [
        sys.executable,
        "-Wignore",
        str(Path(__file__).with_name("random_values.py")),
        first,
        str(count),
    ]
    variables = os.environ | {"PYTHONPATH": source, "PYTHONHASHSEED": "0"}
    return json.loads(subprocess.check_output(command, env=variables, input=json.dumps(of_other), text=True))


@pytest.mark.parametrize("count", [600, pytest.param(5000, marks=pytest.mark.nightly)])
def test_a_value_is_digested_and_read_as_before(count: int) -> None:
    previous = str(folder_of(PREVIOUS_RELEASE) / "checkout" / "src")
    new = outcomes(count, "", outcomes(count, previous, {}))
    old = outcomes(count, previous, new)
    seen = Counter[str]()
    for seed in filter(new.get, new):
        now, before = new[seed], old[seed]
        assert now["digest"] == before["digest"], seed
        assert now["digest with defaults"] == before["digest with defaults"], seed
        if before["stored"]:
            assert now["read from other"] == before["read"], seed
        if now["stored"].startswith(SEALED):
            seen["new form"] += 1
            assert before["read from other"].startswith("InvalidArgument"), seed
        elif now["stored"]:
            seen["old form"] += 1
            assert before["read from other"] == now["read"], seed
    assert seen["old form"] > count / 2
    assert seen["new form"]


def test_a_new_form_is_written_only_after_the_upgrade_and_waits_during_a_rollback(tmp_path: Path) -> None:
    def command(part: str, *, old: bool) -> list[str | Path]:
        return [python(old=old), Path(__file__).with_name("pricing.py"), part]

    def run(part: str, *, old: bool) -> str:
        return subprocess.check_output(command(part, old=old), cwd=tmp_path, env=variables, text=True).strip()

    variables = environment(f"sqlite:///{tmp_path}/engine.db")
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(command("serve", old=True), cwd=tmp_path, env=variables, **pipes) as old_node:
        assert old_node.stdout.readline()
        assert run("ask", old=False) == "'12'"
    run("start", old=False)
    assert run("try", old=True) == "not run"
    assert run("finish", old=False) == "Decimal('12')"
