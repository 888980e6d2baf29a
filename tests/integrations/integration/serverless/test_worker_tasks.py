"""Tasks with `process=True` on a node's worker processes, including handlers written for Lambda."""

import asyncio
import operator
import os
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import httpx
import psutil
import pytest
from lambda_emulator import Emulator, until
from worker_tasks import Refused, app, behave, linger, order, square

from coterie._core.node import Node, NodeConfig
from coterie.errors import Cancelled, CoterieError, RemoteError

pytestmark = pytest.mark.nightly

EXAMPLES = Path(__file__).parents[4] / "examples"


@asynccontextmanager
async def running_node() -> AsyncIterator[None]:
    node = Node(app, NodeConfig(engine="memory:", http="off", lease_s=60, processes=2))
    await node.start()
    try:
        yield
    finally:
        await node.close()


def is_alive(process: int) -> bool:
    with suppress(psutil.NoSuchProcess):
        return psutil.Process(process).status() != psutil.STATUS_ZOMBIE
    return False


async def check_calls() -> None:
    assert await behave("pid") != str(os.getpid())
    assert await behave("key") != await behave("key")
    with pytest.raises(Refused):
        await behave("declared")
    with pytest.raises(RemoteError) as raised:
        await behave.local("raise")
    assert raised.value.type_name == "KeyError"
    assert "worker_tasks.py" in raised.value.remote_traceback
    with pytest.raises(CoterieError, match=r"handles|no running node"):
        await behave("handle")
    with pytest.raises(RemoteError):
        await behave("crash")
    assert await behave("well") == "well"


async def check_map() -> None:
    assert await (await square.map(range(300), chunk=50)).reduce(operator.add, 0) == 299 * 300 * 599 // 6
    batch = await behave.map(["one", "raise", "two"], chunk=3)
    assert [type(each) async for each in batch.results()] == [str, RemoteError, str]


async def test_the_word_count_example_survives_a_killed_node(tmp_path: Path) -> None:
    folder = tmp_path / "texts"
    folder.mkdir()
    (folder / "picture").write_bytes(b"\xff\xd8")
    for number in range(1, 9):
        (folder / f"{number}.txt").write_text("One fish, two fish. " * number)
    command = sys.executable, str(EXAMPLES / "word_count.py"), str(folder)
    said = await asyncio.to_thread(subprocess.check_output, command, text=True)
    assert "A node was killed." in said
    assert "144 words in 8 files; 1 could not be read as text.\nfish 72, one 36, two 36" in said


async def check_cancel(file: Path) -> None:
    run = await linger.start(str(file))
    await until(file.exists)
    await run.cancel()
    with pytest.raises(Cancelled):
        await run.result()
    process = int(file.read_text())
    await until(lambda: not is_alive(process))
    file.unlink()


async def test_workers_run_calls_and_batches_and_stop_cancelled_calls(tmp_path: Path) -> None:
    async with running_node():
        await check_calls()
        await check_map()
        await check_cancel(tmp_path / "pid")


@pytest.mark.servers("lambda")
async def test_a_lambda_handler_answers_in_a_task_as_in_the_emulator(
    request: pytest.FixtureRequest,
) -> None:
    events = [{"httpMethod": "GET", "path": path} for path in ("/orders/7", "/nothing")] + [{}]
    emulator = Emulator(request)
    async with emulator.running("lambda_orders.handler"), httpx.AsyncClient(timeout=120) as client:
        expected = [(await client.post(emulator.url, json=event)).json() for event in events]
    assert [each.get("statusCode") for each in expected] == [200, 404, None]
    async with running_node():
        assert [await order(event) for event in events] == expected
    assert "lambda_orders" not in sys.modules
