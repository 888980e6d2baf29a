"""The previous release keeps a group's notes on skipped events, and what it handles is not repeated."""

import json
import subprocess
from pathlib import Path

import pytest
from releases import environment, python

pytestmark = pytest.mark.ci


def test_skipped_events_arrive_once_although_the_previous_release_has_run_in_between(tmp_path: Path) -> None:
    def handled(listed: str, fed: str, *, old: bool) -> list[int]:
        command = [python(old=old), Path(__file__).with_name("skipping.py"), listed, fed]
        variables = environment(f"sqlite:///{tmp_path}/engine.db")
        return json.loads(subprocess.check_output(command, cwd=tmp_path, env=variables))

    assert handled("placed", "placed,shipped", old=False) == [0]
    assert handled("placed,shipped", "shipped", old=True) == [2]
    assert handled("placed", "shipped,placed", old=False) == [4]
    assert handled("placed,shipped", "shipped", old=False) == [1, 3, 5]
