"""The limits that the previous release does not know are refused while one of its nodes runs."""

import subprocess
from pathlib import Path

import pytest
from release_programs import Program

pytestmark = pytest.mark.ci

PROGRAM = """
from coterie import App

app = App("crm")
syncs = app.queue("syncs", per_key=1{options})

@app.task(queue=syncs)
async def sync() -> None: ...
"""


def test_new_limits_wait_for_the_old_nodes_to_leave(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    file = tmp_path / "crm.py"
    old, new = (Program(file, PROGRAM.format(options=""), old=old) for old in (True, False))
    with old.node():
        for command, *words in [
            ("queues pause", "syncs", "--key=a"),
            ("queues set", "syncs", "--key=a", "--concurrency=2"),
            ("queues set", "syncs", "--per-key-per-s=2"),
        ]:
            with pytest.raises(subprocess.CalledProcessError):
                new.coterie(command, *words)
            assert "needs Coterie 0.6 on every node" in capfd.readouterr().err
        for options in ", per_key_per_s=2", ", concurrency=2, release_while_waiting=True":
            with pytest.raises(subprocess.CalledProcessError):
                Program(file, PROGRAM.format(options=options), old=False).coterie("run")
            assert "needs Coterie 0.6 on every node" in capfd.readouterr().err
    assert "Paused the key" in new.coterie("queues pause", "syncs", "--key=a")
