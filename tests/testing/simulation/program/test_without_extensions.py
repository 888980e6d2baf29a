"""The tools for testing work in a copy of Coterie from which every extension is deleted."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

import coterie

pytestmark = pytest.mark.nightly

KEPT = {"_core", "_ops", "testing"}
PROGRAM = """
import asyncio
from coterie import App, step
from coterie.testing import Cluster, Simulation, run_workflow

app = App("plain")
counts = app.map("counts", int)
sim = Simulation(app)

@app.task
async def count(key: str) -> int:
    return await counts.update(key, lambda n: n + 1, default=0)

@app.workflow
async def twice(key: str) -> int:
    await step(count, key)
    return await step(count, key)

@app.every(600)
async def tick() -> None: ...

@sim.workload
async def user() -> None:
    await twice.start("a")

@Simulation(app).eventually
async def counted() -> bool:
    return bool(await counts.get("a"))

async def main() -> None:
    async with Cluster(app, nodes=2) as cluster:
        await count.start("b")
        await cluster.run_until_idle()
        print(await counts.get("b"))
    print(await run_workflow(app, twice, "c", crash_at=""))

if __name__ == "__main__":
    asyncio.run(main())
"""


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A folder with the reduced package and a program."""
    found, source = tmp_path_factory.mktemp("core"), Path(coterie.__file__).parent
    deleted = [each.name for each in source.iterdir() if each.is_dir() and each.name not in KEPT]
    copy = found / "site-packages" / "coterie"
    shutil.copytree(source, copy, ignore=lambda within, _: deleted if within == str(source) else [])
    (found / "plain.py").write_text(PROGRAM)
    return found


def python(folder: Path, *arguments: str) -> str:
    environment = {**os.environ, "PYTHONPATH": str(folder / "site-packages")}
    command = [sys.executable, *arguments]
    done = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def test_a_cluster_and_a_workflow_run(folder: Path) -> None:
    assert python(folder, "-c", "import coterie; print(coterie.__file__)").startswith(str(folder))
    assert python(folder, "plain.py").split() == ["1", "2"]


def test_a_program_is_simulated(folder: Path) -> None:
    options = ("--universes", "1", "--time", "4s", "--faults", "aimed,time")
    assert "Every promise was kept." in python(folder, "-m", "coterie", "sim", "plain.py", *options)


def test_a_program_is_reviewed_and_compared(folder: Path) -> None:
    assert "1 strong" in python(folder, "-m", "coterie", "check", "plain.py")
    (folder / "old").mkdir()
    shutil.copy(folder / "plain.py", folder / "old")
    assert "no change affects" in python(
        folder, "-m", "coterie", "check", "plain.py", "--against", "old/plain.py"
    )


def test_importing_the_package_loads_neither_the_simulator_nor_tools(folder: Path) -> None:
    loaded = python(folder, "-c", "import sys, coterie.testing; print(*sys.modules)").split()
    assert {"coterie.testing.simulation", "pytest", "click", "rich", "aiohttp"}.isdisjoint(loaded)
