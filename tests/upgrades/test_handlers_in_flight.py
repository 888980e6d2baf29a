"""A handler that an earlier release has begun repeats no effect, even if that digested events differently."""

import json
import subprocess
import sys
from pathlib import Path

import pytest
from releases import environment, python_of
from seeds import nightly

pytestmark = pytest.mark.ci


@pytest.mark.parametrize("release", [nightly("0.4"), nightly("0.5"), "0.6"])
def test_a_handler_continues_the_journal_of_any_attempt(release: str, tmp_path: Path) -> None:
    engine = f"sqlite:///{tmp_path}/engine.db"
    program = Path(__file__).with_name("handlers.py")
    options = {"cwd": tmp_path, "env": environment(engine)}
    subprocess.run([python_of(release), program, "begin"], check=True, **options)
    printed = subprocess.check_output([sys.executable, program, "finish"], **options)
    assert json.loads(printed) == {name: [1, 2, 12] for name in ("handled", "charged", "shipped", "copied")}
