"""AWS's runtime emulator for Lambda, which takes one call at a time."""

import asyncio
import os
import socket
import sys
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import pytest
from lab import servers as lab
from lab.servers.keeper_client import KeeperHandle
from lab.servers.network import reserve_port

ENVIRONMENT = {"PYTHONPATH": str(Path(__file__).parent), "PATH": os.environ["PATH"]}


async def until(is_met: Callable[[], object]) -> None:
    async with asyncio.timeout(300):
        while not is_met():
            await asyncio.sleep(0.05)


def listens(port: int) -> bool:
    with suppress(OSError), socket.create_connection(("127.0.0.1", port)):
        return True
    return False


class Emulator:
    """An emulator that is invoked at `url`, and can be started and stopped."""

    def __init__(self, request: pytest.FixtureRequest) -> None:
        self._folder = request.getfixturevalue("tmp_path")
        reserved: list[socket.socket] = []
        self.port, self._api_port = (reserve_port(reserved) for _ in range(2))
        request.addfinalizer(lambda: [each.close() for each in reserved])
        self.url = f"http://127.0.0.1:{self.port}/2015-03-31/functions/function/invocations"

    @asynccontextmanager
    async def running(self, handler: str, **variables: str) -> AsyncIterator[None]:
        command = [
            str(lab.find("lambda").path),
            *("--runtime-interface-emulator-address", f"127.0.0.1:{self.port}"),
            *("--runtime-api-address", f"127.0.0.1:{self._api_port}"),
            *(sys.executable, "-m", "awslambdaric", handler),
        ]
        keeper = KeeperHandle()
        await keeper.start()
        try:
            await keeper.spawn(
                "lambda", command, log=self._folder / "lambda.log", env=ENVIRONMENT | variables
            )
            await until(lambda: listens(self.port))
            yield
        finally:
            await keeper.end()
