"""Code that holds the GIL for seconds does not cost its node its work."""

import asyncio
import runpy
import sys
from asyncio.subprocess import PIPE
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
from servers import postgres_url

pytestmark = [pytest.mark.ci, pytest.mark.servers("postgres")]

PROGRAM = """
import ctypes
from coterie import App

app = App("reports")

def hold(_event: int = 0) -> None:
    with open("attempts", "a") as file:
        file.write("x")
    ctypes.PyDLL(None).sleep(8)  # The functions of a PyDLL keep the GIL.

task = app.task(hold)
"""


@asynccontextmanager
async def three_nodes(source: str, tmp_path: Path) -> AsyncIterator[dict[str, Any]]:
    """Run the program `source`, connect to it, and yield what it declares."""
    (program := tmp_path / "reports.py").write_text(source)
    declared = runpy.run_path(str(program))
    async with AsyncExitStack() as stack:
        engine = postgres_url()
        command = "-m", "coterie", "run", "reports.py", "--engine", engine, "--http", "off", "--json"
        for _ in range(3):
            node = await asyncio.create_subprocess_exec(sys.executable, *command, cwd=tmp_path, stdout=PIPE)
            stack.push_async_callback(node.communicate)
            stack.callback(node.kill)
            assert b"ready" in await node.stdout.readline()
        async with declared["app"].connect(engine), asyncio.timeout(120):
            yield declared


async def test_a_task_that_holds_the_gil_does_not_stall_node_after_node(tmp_path: Path) -> None:
    async with three_nodes(PROGRAM, tmp_path) as declared:
        await declared["task"]()
    assert len((tmp_path / "attempts").read_text()) == 1
