"""What the console must not expose by accident."""

import json
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import httpx
import pytest

from coterie import App, Retry, step
from coterie._core.node import Node, NodeConfig
from coterie._ops.admin.run_details import show_run
from coterie._ops.admin.runs import list_runs


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("command", "status"), [("run", 404), ("up --nodes 1", 404), ("up --nodes 1 --console", 200)]
)
def test_an_unattended_node_has_a_console_only_on_request(command: str, status: int, tmp_path: Path) -> None:
    program = str(Path(__file__).with_name("admin_sample.py"))
    line = sys.executable, "-m", "coterie", *command.split(), program, "--http=127.0.0.1:0", "--json"
    with subprocess.Popen(line, cwd=tmp_path, stdout=subprocess.PIPE) as process:
        try:
            ready = next(each for each in map(json.loads, process.stdout or ()) if each["event"] == "ready")
            assert httpx.post(f"{ready['http']}/console/api/nodes", json={}, timeout=60).status_code == status
        finally:
            process.terminate()
            process.communicate()


async def test_the_errors_of_runs_are_shown_without_secrets() -> None:
    app = App("leaky")

    @app.error
    class RefusedError(Exception):
        pass

    async def charge() -> None:
        raise RefusedError("refused: https://bank.example/?api_key=hunter2")

    @app.workflow
    async def pay() -> None:
        await step(charge, retry=Retry(attempts=1), key="only")

    node = Node(app, NodeConfig(engine="memory://", http="off"))
    await node.start()
    try:
        run = await pay.options(id="one").start()
        with suppress(RefusedError):
            await run.result()
        detail = await show_run(node.runtime, run.path)
        for shown in (detail, await list_runs(node.runtime, status=(detail.status,))):
            assert "bank.example" in repr(shown)
            assert "hunter2" not in repr(shown)
    finally:
        await node.close()
