"""A worker process really ends, and its end harms nothing else."""

import asyncio
import os
import subprocess
import sys
from pathlib import Path

import psutil
import pytest
from core.worker.test_plain_functions import until
from crunching import TooBigError, app, forever, key, leak_freely, leak_within_limit, limited, misbehave, pid

from coterie import CoterieError
from coterie._core.processes import pool
from coterie.errors import Cancelled, TimedOut
from coterie.testing import Cluster


def is_alive(process: int) -> bool:
    try:
        return psutil.Process(process).status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False


async def processes_in(file: Path) -> list[int]:
    await until(file.exists)
    return [*map(int, file.read_text().split())]


async def all_end(processes: list[int]) -> None:
    await until(lambda: not any(map(is_alive, processes)))


@pytest.mark.ci
async def test_a_bad_call_in_a_worker_process_fails_no_other_call(tmp_path: Path) -> None:
    async with Cluster(app, nodes=1, processes=2, lease_s=20):
        neighbour = await forever.start(str(tmp_path / "pids"))
        processes = await processes_in(tmp_path / "pids")
        for how, message in {
            "segfault": "Segmentation fault",
            "exit": "SystemExit",
            "_exit": "exited with code 4",
            "orphan": "exited with code 5",
            "memory": "memory_mb of 300",
            "handle": "cannot use handles",
            "large": "more than 16 MiB",
            "type": "Expected `bytes`",
        }.items():
            with pytest.raises(CoterieError, match=message):
                await misbehave(how)
        with pytest.raises(TooBigError) as raised:
            await misbehave("declared")
        assert raised.value.size == 7
        assert await misbehave("well") == b"well"
        assert await key() != await key()
        assert all(map(is_alive, processes))
        await neighbour.cancel()
        with pytest.raises(Cancelled):
            await neighbour.result()
        await all_end(processes)


@pytest.mark.ci
async def test_a_timeout_kills_the_worker_and_its_children(tmp_path: Path) -> None:
    async with Cluster(app, nodes=1, lease_s=20):
        assert await pid.local() == await pid() != os.getpid()
        with pytest.raises(TimedOut):
            await limited(str(tmp_path / "pids"))
        await all_end(await processes_in(tmp_path / "pids"))


@pytest.mark.ci
async def test_worker_processes_exit_when_idle_and_restart_on_demand(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pool, "_IDLE_S", 0.2)
    async with Cluster(app, nodes=1, lease_s=20):
        await all_end([worker := await pid(), psutil.Process(worker).ppid()])
        psutil.Process(worker := await pid()).parent().kill()
        await all_end([worker])
        await asyncio.sleep(0.05)
        last = await pid()
    assert not is_alive(last)


@pytest.mark.ci
@pytest.mark.parametrize("has_proc", [True, False])
async def test_memory_leaked_by_earlier_runs_does_not_count_against_memory_mb(
    monkeypatch: pytest.MonkeyPatch, *, has_proc: bool
) -> None:
    if not has_proc:
        monkeypatch.setattr(pool, "_STATM", "/nowhere/{}")
    async with Cluster(app, nodes=1, processes=1, lease_s=20):
        assert await leak_freely(400) == await leak_freely(0)
        for _ in range(3):
            await leak_within_limit(200)
        if has_proc and sys.platform == "linux":
            assert await leak_within_limit(0) == await leak_within_limit(0)


async def test_without_workers_a_process_task_runs_on_a_thread() -> None:
    async with Cluster(app, nodes=1, processes=0):
        assert await pid() == os.getpid()


@pytest.mark.ci
async def test_no_worker_outlives_its_node(tmp_path: Path) -> None:
    engine, program = f"sqlite:///{tmp_path}/app.db", str(Path(__file__).with_name("crunching.py"))
    command = "-m", "coterie", "run", program, "--engine", engine, "--http", "off"
    node = await asyncio.create_subprocess_exec(sys.executable, *command, cwd=tmp_path)
    try:
        async with app.connect(engine):
            await forever.start(str(tmp_path / "pids"))
        processes = await processes_in(tmp_path / "pids")
        processes.append(psutil.Process(processes[0]).ppid())
    finally:
        node.kill()
        await node.wait()
    await all_end(processes)


SCRIPT = """
import os
from coterie import App
from coterie.testing import Cluster

app = App("script")

@app.task(process=True)
def pid() -> int:
    return os.getpid()

if {guard}:
    with Cluster(app, nodes=1, lease_s=20).sync:
        print(pid.sync() != os.getpid())
"""


@pytest.mark.ci
@pytest.mark.parametrize(
    ("guard", "said"), [('__name__ == "__main__"', "True"), ("True", "under `if __name__")]
)
def test_a_script_with_worker_processes_needs_a_main_guard(guard: str, said: str, tmp_path: Path) -> None:
    (tmp_path / "script.py").write_text(SCRIPT.format(guard=guard))
    command = [sys.executable, "script.py"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=120, check=False)
    assert said in done.stdout + done.stderr
