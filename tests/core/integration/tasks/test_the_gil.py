"""Code that holds the GIL for longer than a lease is soon stopped, and told so."""

from __future__ import annotations

import asyncio
import runpy
import sys
from asyncio.subprocess import PIPE
from contextlib import AsyncExitStack, aclosing
from pathlib import Path

import pytest
from servers import postgres_url

pytestmark = [pytest.mark.slow, pytest.mark.servers("postgres")]

PROGRAM = """
import ctypes
from coterie import App
from coterie.events import Topic

app = App("reports")
events = Topic(app, "events", int, partitions=1)

def hold(_event: int = 0) -> None:
    with open("attempts", "a") as file:
        file.write("x")
    ctypes.PyDLL(None).sleep(8)  # The functions of a PyDLL keep the GIL.

task = app.task(hold)
events.subscribe(group="all")(hold)
"""


@pytest.mark.parametrize(("kind", "most"), [("task", 2), ("handler", 3)])
async def test_it_does_not_stall_node_after_node(kind: str, most: int, tmp_path: Path) -> None:
    (program := tmp_path / "reports.py").write_text(PROGRAM)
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
            if kind == "task":
                await declared["task"]()
            else:
                await declared["events"].publish(1)
                async with aclosing(declared["events"].dead_letters.read(start="earliest")) as letters:
                    assert "held the GIL" in str((await anext(letters)).headers)
    assert len((tmp_path / "attempts").read_text()) <= most
