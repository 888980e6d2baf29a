"""What the console must not expose by accident."""

import json
import subprocess
import sys
from contextlib import suppress
from functools import partial
from pathlib import Path

import httpx
import pytest
from logins import log_in

from coterie import App, Retry, step
from coterie._core.node import Node, NodeConfig
from coterie._ops.admin.run_details import show_run
from coterie._ops.admin.runs import list_runs


@pytest.mark.parametrize(
    "command",
    [
        pytest.param("run --console", marks=pytest.mark.ci),
        *(
            pytest.param(each, marks=pytest.mark.nightly)
            for each in ("run", "up --nodes 1", "up --nodes 1 --console")
        ),
    ],
)
def test_an_unattended_node_has_a_console_only_on_request_and_with_a_login(
    command: str, tmp_path: Path
) -> None:
    program = str(Path(__file__).with_name("admin_sample.py"))
    line = sys.executable, "-m", "coterie", *command.split(), program, "--http=127.0.0.1:0", "--json"
    with subprocess.Popen(line, cwd=tmp_path, stdout=subprocess.PIPE) as process:
        try:
            ready = next(each for each in map(json.loads, process.stdout or ()) if each["event"] == "ready")
            ask = partial(httpx.post, f"{ready['http']}/console/api/nodes", json={}, timeout=60)
            if "--console" in command:
                assert ask().status_code == 401
                assert ask(headers=log_in(ready["login"])).status_code == 200
                with pytest.raises(httpx.HTTPStatusError):
                    log_in(ready["login"])
            else:
                assert (ask().status_code, ready["login"]) == (404, "")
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
