"""An earlier release has run on an older Python, whose asyncio orders some callbacks differently."""

import re
import subprocess
import sys
from pathlib import Path

import pytest
from releases import python_of

pytestmark = pytest.mark.nightly

PROGRAM = Path(__file__).parents[1] / "generated_bodies.py"


def test_its_journals_replay_right_or_park(tmp_path: Path) -> None:
    journals = tmp_path / "runs.json"
    journals.write_bytes(subprocess.check_output([python_of("0.5"), PROGRAM, "write"]))
    printed = subprocess.check_output([sys.executable, PROGRAM, "replay", journals], text=True)
    right, parked, wrong = map(int, re.findall(r"\d+", printed))
    assert wrong == 0
    assert right > 9 * parked, "a new Python parks only runs that depend on the order of asyncio's callbacks"
