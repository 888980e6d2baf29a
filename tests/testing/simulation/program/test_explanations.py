"""A failure is made small, in its workload too, and comes with the writes that led to it."""

import json
import shlex
import shutil
from pathlib import Path

import pytest

from .test_sim_command import PROGRAMS, run

pytestmark = pytest.mark.nightly


def test_a_race_shrinks_to_two_runs_and_their_writes_without_a_fault(tmp_path: Path) -> None:
    source = Path(shutil.copy(PROGRAMS / "crowded.py", tmp_path)).read_text().splitlines()
    options = (
        "--time",
        "8s",
        "--faults",
        "latency,reset",
        "--intensity",
        "10",
        "--shrink",
        "60",
        "--jobs",
        "1",
    )
    universe = json.loads(run("sim", "crowded.py", *options, "--json", cwd=tmp_path).stdout)["universe"]
    assert (universe["promise"], universe["repeatable"]) == ("always nobody_shares_a_room", True)
    assert universe["faults_before"] > 0
    assert universe["faults"] == []
    assert list(universe["workload"].values()) == [1, 1]

    writes = universe["writes"]
    assert [each["at_s"] for each in writes] == sorted(each["at_s"] for each in writes)
    numbers = [int(each["place"].split(":")[-1].split()[0]) for each in writes if each["place"]]
    assert sorted(source[number - 1].strip() for number in numbers) == [
        *["async def ring(self) -> None:"] * 2,
        *['beds.sync.put(f"{room}/{guest}", guest)'] * 2,
        *["txn.put(bills, room, 1)"] * 2,
    ]
    assert all(each["host"].startswith("node-") for each in writes)

    again = run(*shlex.split(universe["replay"])[1:], cwd=tmp_path)
    last = writes[-1]
    assert again.returncode == 1
    assert f"at {last['at_s']:.3f} s, {last['host']}: {last['text']}  crowded.py:" in again.stdout
