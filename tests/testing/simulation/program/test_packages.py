"""`coterie sim` runs a program of several files, and each host has its own copy of them."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.nightly

PROGRAM = {
    "store/__init__.py": "",
    "store/core.py": """
from coterie import App
from coterie.services import client, service

app = App("store")
served = []


@service(app)
class Store:
    async def buy(self) -> int:
        served.append("tea")
        return len(served)


store = client(app, Store)
""",
    "store/users.py": """
from coterie.testing import Simulation

from . import core
from .core import app, store


@Simulation(app).workload(clients=2)
async def customer() -> None:
    await store.buy()
    assert not core.served, "a client has what the nodes have served"
""",
}


@pytest.mark.parametrize("target", ["store.users", "store/users.py:app"])
def test_a_program_of_several_files_can_be_simulated(target: str, tmp_path: Path) -> None:
    for name, text in PROGRAM.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(text)
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join(path for path in sys.path if path)}
    options = ("--universes", "1", "--faults", "none", "--time", "5s")
    ran = subprocess.run(
        [sys.executable, "-m", "coterie", "sim", target, *options],
        cwd=tmp_path, env=environment, capture_output=True, text=True, check=False,
    )  # fmt: skip
    assert ran.returncode == 0, ran.stdout + ran.stderr
    assert "never fired" not in ran.stdout
