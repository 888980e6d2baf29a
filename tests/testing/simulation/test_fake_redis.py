"""With fakeredis installed, the simulator finds a race between two commands of redis-py."""

import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.nightly

PROGRAM = """
import redis

from coterie import App, step_key
from coterie.testing import Simulation

app = App("counted")
sim = Simulation(app)
cache = redis.Redis("cache.example.com")


@app.task
def count() -> None:
    {write}
    cache.sadd("done", step_key())


@sim.workload(clients=3)
def visitor() -> None:
    for run in [count.sync.start() for _ in range(3)]:
        run.result()


@sim.always
def nothing_is_overwritten() -> bool:
    return all(each in cache.get("seen") for each in cache.smembers("done"))
"""
RACY = 'cache.set("seen", (cache.get("seen") or b"") + step_key().encode())'
ATOMIC = 'cache.append("seen", step_key())'


@pytest.mark.parametrize("write", [RACY, ATOMIC], ids=["racy", "atomic"])
def test_the_simulator_finds_a_race_and_raises_no_false_alarm(tmp_path: Path, write: str) -> None:
    (tmp_path / "counted.py").write_text(PROGRAM.format(write=write))
    words = ["sim", "counted.py", "--universes", "2", "--time", "3s", "--shrink", "0"]
    ran = subprocess.run(
        [sys.executable, "-m", "coterie", *words], cwd=tmp_path, capture_output=True, text=True, check=False
    )
    assert ran.returncode == (write == RACY), ran.stdout + ran.stderr
    assert ("always nothing_is_overwritten" in ran.stdout) == (write == RACY)
