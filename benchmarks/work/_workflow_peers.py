"""The same workflow on DBOS, Restate and Temporal. `make bench` installs them.

python -m benchmarks.work._workflow_peers PORT      serves the workflow that Restate calls
"""

import asyncio
import os
import shutil
import socket
import sys
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, suppress
from datetime import timedelta
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import aiohttp

from coterie._core.system import SystemEntropy

from ._workflow_node import STEPS, nothing

Turn = Callable[[], Awaitable[object]]


async def open_dbos(url: str, stack: AsyncExitStack) -> Turn:
    """Return what runs a workflow of DBOS, which keeps its records at `url`."""
    dbos: Any = import_module("dbos").DBOS
    dbos(config={"name": "bench", "system_database_url": url.partition("?")[0], "log_level": "ERROR"})
    remembered: Any = dbos.step()(nothing)

    async def body() -> int:
        return sum([await remembered(number) for number in range(STEPS)])

    workflow: Turn = dbos.workflow()(body)
    dbos.launch()

    def close() -> None:
        dbos.destroy(destroy_registry=True)  # And with it the threads that it has given the loop.
        asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor())

    stack.callback(close)
    return workflow


async def start_restate(stack: AsyncExitStack) -> tuple[int, str, str]:
    """Start Restate, which syncs a log of its own. Return its pid, and the URLs of its ingress and admin."""
    server, ingress, admin = free_ports(3)
    folder = stack.enter_context(TemporaryDirectory())
    ports = {"RESTATE_INGRESS__BIND_PORT": ingress, "RESTATE_ADMIN__BIND_PORT": admin}
    command = [
        find_program("restate-server"),
        "--bind-ip=127.0.0.1",
        f"--bind-port={server}",
        "--listen-mode=tcp",
    ]
    environment = {**os.environ, **{name: str(port) for name, port in ports.items()}}
    pid = await _spawn(stack, *command, env=environment | {"RESTATE_DISABLE_TELEMETRY": "true"}, cwd=folder)
    return pid, f"http://127.0.0.1:{ingress}", f"http://127.0.0.1:{admin}"


async def register(admin: str, service: str) -> None:
    """Tell Restate the URL of a service, as soon as both are up."""
    async with aiohttp.ClientSession(raise_for_status=True) as session, asyncio.timeout(60):
        while True:
            with suppress(aiohttp.ClientError):
                await session.post(f"{admin}/deployments", json={"uri": service})
                return
            await asyncio.sleep(0.2)


async def open_restate(_url: str, stack: AsyncExitStack) -> Turn:
    """Return what runs a workflow of Restate."""
    _, ingress, admin = await start_restate(stack)
    [service] = free_ports(1)
    await _spawn(stack, sys.executable, "-m", "benchmarks.work._workflow_peers", str(service))
    await register(admin, f"http://127.0.0.1:{service}")
    session = await stack.enter_async_context(aiohttp.ClientSession(raise_for_status=True))
    entropy = SystemEntropy()

    async def turn() -> None:
        run = f"{ingress}/five/{entropy.identifier()}/run"
        async with session.post(run, skip_auto_headers=["Content-Type"]) as answer:
            await answer.read()

    return turn


class Five:
    """The workflow for Temporal, which wants a class at the top of a module."""

    async def run(self) -> int:
        """Call five activities. Local ones would be faster, but are not recorded one by one."""
        execute, limit = import_module("temporalio.workflow").execute_activity, timedelta(minutes=1)
        return sum([await execute("nothing", each, start_to_close_timeout=limit) for each in range(STEPS)])


async def start_temporal(stack: AsyncExitStack) -> tuple[int, str]:
    """Start Temporal's development server on a SQLite file. Return its pid and address when it answers."""
    [port], folder = free_ports(1), stack.enter_context(TemporaryDirectory())
    command = (
        find_program("temporal"),
        "server",
        "start-dev",
        "--headless",
        "--ip=127.0.0.1",
        f"--port={port}",
    )
    durable = (
        "--db-filename=temporal.db",
        "--sqlite-pragma=journal_mode=WAL",
        "--sqlite-pragma=synchronous=FULL",
    )
    pid, address = await _spawn(stack, *command, *durable, cwd=folder), f"127.0.0.1:{port}"
    async with asyncio.timeout(60):
        while True:
            await asyncio.sleep(0.5)
            with suppress(RuntimeError):
                await import_module("temporalio.client").Client.connect(address)
                return pid, address


async def open_temporal(_url: str, stack: AsyncExitStack) -> Turn:
    """Return what runs a workflow on Temporal's development server."""
    activity, clients, worker, workflow = (
        import_module(f"temporalio.{name}") for name in ("activity", "client", "worker", "workflow")
    )
    _, address = await start_temporal(stack)
    client = await clients.Client.connect(address)
    workflow.run(Five.run)
    declared = {"workflows": [workflow.defn(sandboxed=False)(Five)], "activities": [activity.defn(nothing)]}
    await stack.enter_async_context(worker.Worker(client, task_queue="bench", **declared))
    execute, entropy = client.execute_workflow, SystemEntropy()
    return lambda: execute(Five.run, id=entropy.identifier(), task_queue="bench", request_eager_start=True)


def installed_peers(engine: str) -> dict[str, Callable[[str, AsyncExitStack], Awaitable[Turn]]]:
    """Return the peers to compare with on an engine, and warn of those that are missing."""
    peers: list[tuple[str, Callable[[str, AsyncExitStack], Awaitable[Turn]], object]] = [
        ("dbos", open_dbos, find_spec("dbos"))
    ]
    if engine == "sqlite":  # These two keep their own files.
        peers.append(("restate", open_restate, find_spec("restate") and find_program("restate-server")))
        peers.append(("temporal", open_temporal, find_spec("temporalio") and find_program("temporal")))
    if missing := [name for name, _, found in peers if not found]:
        sys.stderr.write(f"NOT MEASURED: {', '.join(missing)}. `make bench` installs them.\n")
    return {name: opener for name, opener, found in peers if found}


def find_program(name: str) -> str:
    """Return the path of a program from `make bench` or on the PATH, or an empty string."""
    return str(next(Path(sys.prefix).glob(f"peers/**/bin/{name}"), shutil.which(name) or ""))


async def _spawn(stack: AsyncExitStack, *command: str, **options: Any) -> int:
    """Run a server until `stack` is closed, and return its pid."""
    quiet = asyncio.subprocess.DEVNULL
    process = await asyncio.create_subprocess_exec(*command, stdout=quiet, stderr=quiet, **options)
    stack.push_async_callback(process.wait)
    stack.callback(process.kill)
    return process.pid


def free_ports(count: int) -> list[int]:
    """Return ports that nobody listens on now."""
    sockets = [socket.create_server(("127.0.0.1", 0)) for _ in range(count)]
    try:
        return [each.getsockname()[1] for each in sockets]
    finally:
        for each in sockets:
            each.close()


async def _serve(port: int) -> None:
    """Serve the workflow to Restate."""
    restate: Any = import_module("restate")
    workflow = restate.Workflow("five")

    async def run(context: Any) -> int:
        results = [await context.run_typed(f"step {each}", nothing, number=each) for each in range(STEPS)]
        return sum(results)

    workflow.main()(run)
    config = import_module("hypercorn.config").Config()
    config.bind = [f"127.0.0.1:{port}"]
    await import_module("hypercorn.asyncio").serve(restate.app([workflow]), config)


if __name__ == "__main__":
    asyncio.run(_serve(int(sys.argv[1])))
