"""What every pool does for a task with `process=True`: a node's own workers, Dask, Ray and Lambda.

Lambda is AWS's runtime emulator, which takes one call at a time. Ray insists on the machine's outer address,
so its checks run in a network namespace that has only loopback.
"""

from __future__ import annotations

import asyncio
import operator
import os
import socket
import subprocess
import sys
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import httpx
import psutil
import pytest
from isolation import ran_isolated
from pooled import Refused, app, behave, linger, newer, order, square

from coterie.errors import Cancelled, CoterieError, InvalidConfiguration, RemoteError, Unavailable
from coterie.node import Node, NodeConfig
from coterie.testing import lab
from coterie.testing.lab.network import reserve_port
from coterie.testing.lab.process import KeeperHandle

HERE = Path(__file__).parent
EXAMPLES = HERE.parents[2] / "examples"
AWS = {
    "AWS_ACCESS_KEY_ID": "none",
    "AWS_SECRET_ACCESS_KEY": "none",
    "AWS_DEFAULT_REGION": "nowhere-1",
    "AWS_EC2_METADATA_DISABLED": "true",
    "AWS_CONFIG_FILE": os.devnull,
    "AWS_SHARED_CREDENTIALS_FILE": os.devnull,
}
ENVIRONMENT = {"PYTHONPATH": f"{HERE}:{EXAMPLES}", "ON_THE_POOL": "1", "RAY_AUTH_MODE": "disabled"}
ENVIRONMENT |= {"RAY_USAGE_STATS_ENABLED": "0", "PATH": os.environ["PATH"]}
POOLS = [
    "own",
    pytest.param("dask", marks=pytest.mark.servers),
    *(pytest.param(each, marks=[pytest.mark.servers, pytest.mark.exhaustive]) for each in ("ray", "lambda")),
]


async def until(is_met: Callable[[], object]) -> None:
    async with asyncio.timeout(300):
        while not is_met():
            await asyncio.sleep(0.05)


def listens(port: int) -> bool:
    with suppress(OSError), socket.create_connection(("127.0.0.1", port)):
        return True
    return False


def commands(pool: str, port: int, other: int, folder: Path, handler: str) -> list[str]:
    if pool == "dask":
        local = "--host 127.0.0.1 --no-dashboard --dashboard-address 127.0.0.1:0"
        worker = f"worker 127.0.0.1:{port} {local} --nthreads 2 --local-directory {folder}"
        return [f"scheduler --port {port} {local}", worker]
    if pool == "ray":
        small = "--num-cpus=2 --include-dashboard=false --object-store-memory=104857600"
        ports = "--metrics-export-port=9380 --dashboard-agent-grpc-port=9381 --runtime-env-agent-port=9383"
        ports += f" --dashboard-agent-listen-port=9382 --ray-client-server-port={port}"
        return [f"start --head --block --node-ip-address=127.0.0.1 {small} {ports}"]
    local = f"--runtime-interface-emulator-address 127.0.0.1:{port} --runtime-api-address 127.0.0.1:{other}"
    return [f"{local} {sys.executable} -m awslambdaric {handler}"]


class Site:
    """A pool at `url`, which can be started and stopped."""

    def __init__(self, pool: str, request: pytest.FixtureRequest) -> None:
        self.pool, self.folder = pool, request.getfixturevalue("tmp_path")
        patch = request.getfixturevalue("monkeypatch")
        reserved: list[socket.socket] = []
        self.port, self._other = (reserve_port(reserved) for _ in range(2))
        request.addfinalizer(lambda: [each.close() for each in reserved])
        self.url = {"own": "", "lambda": "lambda://function"}.get(pool, f"{pool}://127.0.0.1:{self.port}")
        for name, value in {**AWS, "AWS_ENDPOINT_URL": f"http://127.0.0.1:{self.port}"}.items():
            patch.setenv(name, value)
        patch.setenv("RAY_AUTH_MODE", "disabled")

    @asynccontextmanager
    async def running(
        self, handler: str = "coterie.integrations.aws.pool_handler", **variables: str
    ) -> AsyncIterator[None]:
        if self.pool == "own":
            yield
            return
        program, keeper = str(lab.find(self.pool).path), KeeperHandle()
        await keeper.start()
        try:
            for n, command in enumerate(commands(self.pool, self.port, self._other, self.folder, handler)):
                log = self.folder / f"{n}.log"
                await keeper.spawn(str(n), [program, *command.split()], log=log, env=ENVIRONMENT | variables)
            await until(lambda: listens(self.port))
            yield
        finally:
            await keeper.end()

    @asynccontextmanager
    async def node(self) -> AsyncIterator[None]:
        workers = 1 if self.pool == "lambda" else 2
        node = Node(app, NodeConfig(engine="memory:", http="off", lease_s=60, pool=self.url, workers=workers))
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
    assert "pooled.py" in raised.value.remote_traceback
    with pytest.raises(CoterieError, match=r"handles|runs here"):
        await behave("handle")
    with pytest.raises(RemoteError):
        await behave("crash")
    assert await behave("well") == "well"


async def check_map() -> None:
    assert await (await square.map(range(300), chunk=50)).reduce(operator.add, 0) == 299 * 300 * 599 // 6
    batch = await behave.map(["one", "raise", "two"], chunk=3)
    assert [type(each) async for each in batch.results()] == [str, RemoteError, str]


async def check_example(url: str, folder: Path) -> None:
    folder.mkdir()
    (folder / "picture").write_bytes(b"\xff\xd8")
    for number in range(1, 9):
        (folder / f"{number}.txt").write_text("One fish, two fish. " * number)
    command = sys.executable, str(EXAMPLES / "word_count.py"), str(folder), "--pool", url
    said = await asyncio.to_thread(subprocess.check_output, command, text=True)
    assert "A node was killed." in said
    assert "144 words in 8 files; 1 could not be read as text.\nfish 72, one 36, two 36" in said


async def check_cancel(file: Path, *, stops: bool) -> None:
    run = await linger.start(str(file))
    await until(file.exists)
    await run.cancel()
    with pytest.raises(Cancelled):
        await run.result()
    process = int(file.read_text())
    if stops:
        await until(lambda: not is_alive(process))
    assert is_alive(process) != stops
    file.unlink()


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::DeprecationWarning", "ignore::FutureWarning", "ignore::ResourceWarning")
@pytest.mark.parametrize("pool", POOLS)
async def test_a_pool_keeps_the_contract(
    pool: str,
    tmp_path: Path,
    caplog: pytest.LogCaptureFixture,
    request: pytest.FixtureRequest,
) -> None:
    if pool == "ray" and ran_isolated(request):
        return
    site, stops = Site(pool, request), pool in {"own", "ray"}
    async with site.node():
        assert ("goes on after a timeout" in caplog.text) != stops
        if pool != "own":
            assert "memory_mb has no effect" in caplog.text
            with pytest.raises(Unavailable, match="does not answer"):
                await behave.local("early")
        waiting = await behave.start("patient")
        async with site.running():
            assert await waiting.result() == "patient", "an outage uses up no attempt"
            await check_calls()
            await check_map()
            if pool != "own":
                with pytest.raises(RemoteError, match="pooled/newer: its version of the program lacks"):
                    await newer()
            if pool != "lambda":  # Its two nodes would call the emulator at the same time.
                await check_example(site.url, tmp_path / "texts")
            await check_cancel(tmp_path / "pid", stops=stops)
        if pool in {"dask", "lambda"}:  # Ray takes long to start.
            waiting = await behave.start("again")
            async with site.running():
                assert await waiting.result() == "again"


async def test_a_url_that_is_no_pool_is_refused() -> None:
    with pytest.raises(InvalidConfiguration, match="there are dask://"):
        await Node(app, NodeConfig(engine="memory:", http="off", pool="spark://host")).start()


@pytest.mark.exhaustive
@pytest.mark.servers("lambda")
async def test_a_lambda_handler_answers_in_a_task_as_in_the_emulator(
    request: pytest.FixtureRequest,
) -> None:
    events = [{"httpMethod": "GET", "path": path} for path in ("/orders/7", "/nothing")] + [{}]
    site = Site("lambda", request)
    async with site.running("lambda_orders.handler"), httpx.AsyncClient(timeout=120) as client:
        url = f"http://127.0.0.1:{site.port}/2015-03-31/functions/function/invocations"
        expected = [(await client.post(url, json=event)).json() for event in events]
    assert [each.get("statusCode") for each in expected] == [200, 404, None]
    async with Site("own", request).node():
        assert [await order(event) for event in events] == expected
    assert "lambda_orders" not in sys.modules
