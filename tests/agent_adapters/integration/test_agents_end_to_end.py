"""Agents with a real MCP server, and examples/support_agent.py in a browser and in the simulator."""

import os
import socket
import sqlite3
import subprocess
import sys
from collections.abc import Iterator
from contextlib import AsyncExitStack, closing, contextmanager
from pathlib import Path

import agents
import agents.mcp
import pydantic_ai
import pytest
from agent_adapters.unit.scripted import Turn, openai_model, pydantic_model
from fastmcp.client.transports import StdioTransport
from ops.console.console_lab import chromium
from playwright.sync_api import expect
from pydantic_ai.mcp import MCPToolset

from coterie import App, receive
from coterie.agents.openai import durable
from coterie.agents.pydantic_ai import CoterieDurability
from coterie.testing import Cluster

pytestmark = pytest.mark.ci

EXAMPLES = Path(__file__).parents[3] / "examples"


def script(results: list[str]) -> Turn:
    return (results[0], []) if results else ("", [("refund", {"order": "a"})])


@pytest.mark.nightly
@pytest.mark.parametrize("framework", ["pydantic-ai", "openai-agents"])
async def test_a_replay_does_not_call_an_mcp_tool_again(tmp_path: Path, framework: str) -> None:
    app = App("agent")
    go_on, answered = app.signal("go_on", bool), app.query("answered", str)
    arguments = [str(Path(__file__).with_name("mcp_counter.py")), str(tmp_path / "calls")]
    toolset = MCPToolset(
        StdioTransport(sys.executable, arguments, keep_alive=False), id="shop", init_timeout=60
    )
    server = agents.mcp.MCPServerStdio(
        {"command": sys.executable, "args": arguments}, client_session_timeout_seconds=60
    )
    one = pydantic_ai.Agent(
        pydantic_model(script), name="a", toolsets=[toolset], capabilities=[CoterieDurability()]
    )
    other = durable(agents.Agent("a", model=openai_model(script), mcp_servers=[server]))

    @app.workflow
    async def chat() -> str:
        if framework == "pydantic-ai":
            answer = (await one.run("Hello")).output
        else:
            answer = str((await agents.Runner.run(other, "Hello")).final_output)
        answered.set(answer)
        await receive(go_on)
        return answer

    async with Cluster(app, nodes=1, lease_s=30) as cluster, AsyncExitStack() as stack:
        if framework == "openai-agents":
            await stack.enter_async_context(server)
        run = await chat.start()
        assert "refunded a" in await anext(run.follow(answered), "")
        await cluster.stop(0)
        await cluster.add()
        await run.signal(go_on, True)
        assert "refunded a" in await run.result()
    assert (tmp_path / "calls").read_text() == "a\n"


@contextmanager
def server_until_killed(folder: Path, listening: socket.socket) -> Iterator[None]:
    command = [sys.executable, "-m", "uvicorn", f"--app-dir={EXAMPLES}", "support_agent:api"]
    with subprocess.Popen(
        [*command, f"--fd={listening.fileno()}"],
        cwd=folder,
        env=os.environ | {"PAUSE_S": "0.5", "COTERIE_LEASE_S": "2"},
        pass_fds=[listening.fileno()],
    ) as process:
        try:
            yield
        finally:
            process.kill()


@pytest.mark.servers("browser")
def test_a_browser_ends_with_the_right_text_after_a_reload_and_a_kill(tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listening, chromium() as browser:
        page = browser.new_page()
        answer = page.locator("#answer")
        with server_until_killed(tmp_path, listening):
            page.goto(f"http://127.0.0.1:{listening.getsockname()[1]}/", timeout=120_000)
            expect(answer).to_contain_text("I am")
            page.reload()
            expect(answer).to_contain_text("I am sorry")
        with server_until_killed(tmp_path, listening):
            expect(answer).to_contain_text("order 7?")
            page.get_by_role("button", name="Approve").click()
            expect(answer).to_contain_text("Thank you")
        with server_until_killed(tmp_path, listening):
            page.reload(timeout=120_000)
            expect(answer).to_have_text(
                "I am sorry about that. Let me refund it. [Approve the refund of order 7?] "
                "Thank you for waiting. Order 7 is refunded."
            )
    with closing(sqlite3.connect(tmp_path / "support.db")) as database:
        assert database.execute("SELECT order_id FROM refunds").fetchall() == [(7,)]


@pytest.mark.nightly
def test_the_example_keeps_its_promises_in_the_simulator(tmp_path: Path) -> None:
    options = ["--universes=2", "--time=15s", "--faults=kill,crash,partition", "--shrink=0"]
    command = [sys.executable, "-m", "coterie", "sim", str(EXAMPLES / "support_agent.py"), *options]
    ran = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert ran.returncode == 0, ran.stdout + ran.stderr
    assert "runs of tasks and workflows" in ran.stdout
