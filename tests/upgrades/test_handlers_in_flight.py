"""A handler that release 0.4 has begun repeats no effect, although 0.4 digested events differently."""

import json
import subprocess
import sys
from pathlib import Path

import pytest
from previous_release import environment

pytestmark = pytest.mark.ci


def test_a_handler_continues_the_journal_of_any_attempt(tmp_path: Path) -> None:
    engine = f"sqlite:///{tmp_path}/engine.db"
    command = [sys.executable, str(Path(__file__).with_name("handlers.py"))]
    subprocess.run([*command, "begin"], cwd=tmp_path, env=environment(engine, old=True), check=True)
    printed = subprocess.check_output([*command, "finish"], cwd=tmp_path, env=environment(engine, old=False))
    assert json.loads(printed) == {name: [1, 2, 12] for name in ("handled", "charged", "shipped", "copied")}
