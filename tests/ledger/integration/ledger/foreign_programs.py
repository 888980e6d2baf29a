"""The programs in Go that judge a ledger, and a node for them to judge."""

import asyncio
import os
import socket
import subprocess
from collections.abc import AsyncIterator, Iterable, Mapping
from contextlib import ExitStack, asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import msgspec
from ledger_kit import Sale, Shop
from requirements import program
from virtual import until

from coterie import App
from coterie._core.node import Node, NodeConfig
from coterie._core.ports.context import CURRENT
from coterie.ledger import LedgerSettings


class Answer(msgspec.Struct):
    """`refusal` is empty if Go accepts."""

    refusal: str
    value: Any


def ask_go(questions: Iterable[Mapping[str, object]]) -> list[Answer]:
    """See checker/main.go."""
    lines = msgspec.json.Encoder().encode_lines(questions)
    printed = subprocess.check_output([program("ledger-checker")], input=lines)
    return msgspec.json.Decoder(Answer).decode_lines(printed)


@dataclass
class Programs:
    """All that it starts runs in `folder`, and ends with `stack`."""

    folder: Path
    stack: ExitStack

    def run(self, name: str, *words: str, **environment: str) -> str:
        command = [program(name), *words]
        return subprocess.check_output(command, cwd=self.folder, env=os.environ | environment, text=True)

    async def serve(self, address: int | str, name: str, *words: str) -> subprocess.Popen[bytes]:
        """Start a server, and return when it listens at a port of loopback, or at a Unix socket."""
        environment = os.environ | {"HOME": str(self.folder)}
        server = subprocess.Popen([program(name), *words], cwd=self.folder, env=environment)
        self.stack.enter_context(server)
        self.stack.callback(server.kill)

        def listens() -> bool:
            assert server.poll() is None, f"{name} has ended"
            with socket.socket(socket.AF_UNIX if isinstance(address, str) else socket.AF_INET) as probe:
                return probe.connect_ex(address if isinstance(address, str) else ("127.0.0.1", address)) == 0

        await until(listens)
        return server


@asynccontextmanager
async def running(app: App, data: Path, ledgers: tuple[str, ...] = ()) -> AsyncIterator[Node]:
    """Run a node on SQLite, in the folder `data`."""
    data.mkdir(exist_ok=True)
    config = NodeConfig(
        engine=f"sqlite:///{data}/shop.db",
        http="127.0.0.1:0",
        lease_s=60,
        extensions=(LedgerSettings(ledgers=ledgers),),
    )
    node = Node(app, config)
    await asyncio.create_task(node.start())
    token = CURRENT.set(node._call)
    try:
        yield node
    finally:
        CURRENT.reset(token)
        await node.close()


async def sell(it: Shop, first: int, end: int) -> None:
    """Publish sales, and return when they are sealed."""
    await it.sales.publish_many(Sale(str(number)) for number in range(first, end))
    await it.ledger.prove(str(end - 1), wait_s=120)
