"""The app `billing` on real nodes with HTTP gateways, and servers that stand between it and its callers."""

import asyncio
import itertools
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass
from datetime import datetime
from decimal import Decimal
from typing import Any

import pydantic
from aiohttp import web

from coterie import App, CoterieError, Principal, principal
from coterie._core.node import Node, NodeConfig
from coterie._core.ports.context import CURRENT
from coterie._ops.http.api_keys import ApiKeys
from coterie.access import Role, allow, grant
from coterie.services import service

PARTNER = Role("partner")


@dataclass(frozen=True)
class Line:
    sku: str
    price: Decimal
    due: datetime
    scan: bytes = b""


class Invoice(pydantic.BaseModel):
    number: int
    cents: list[int]

    @pydantic.computed_field  # type: ignore[prop-decorator]
    @property
    def total(self) -> int:
        return sum(self.cents)


class Declined(CoterieError):
    pass


@dataclass
class OverLimit(Exception):
    limit: int


class Billing:
    """The provider. `calls` counts the calls by the node that has answered them."""

    def __init__(self) -> None:
        self.app = app = App("billing")
        self.calls = calls = Counter[str]()
        self.charges = charges = app.map("charges", int)
        self.was_cancelled = was_cancelled = asyncio.Event()
        self.nodes: list[Node] = []
        app.error(status=402)(Declined)
        app.error(status=409)(OverLimit)
        grant(app, PARTNER, to=["app:web", "app:portal"])

        @service(app, allow=PARTNER)
        class Invoices:
            async def echo(self, line: Line) -> Line:
                return line

            async def copy(self, invoice: Invoice, times: int = 2) -> list[Invoice]:
                return [invoice] * times

            async def who(self) -> str:
                calls[CURRENT.get().node] += 1
                return str(principal())

            async def charge(self, cents: int) -> int:
                return await charges.update("total", lambda total: total + cents, default=0)

            async def fail(self, how: str) -> None:
                raise {"declined": Declined("no funds"), "limit": OverLimit(5), "bug": KeyError("inner")}[how]

            async def hang(self) -> None:
                try:
                    await asyncio.Event().wait()
                finally:
                    was_cancelled.set()

            async def count(self, to: int, then: str = "") -> AsyncIterator[str]:
                for number in range(to):
                    yield f"line\n{number}"
                if then == "fail":
                    raise Declined("no more")
                if then == "hang":
                    await self.hang()

            @allow(Role("accountant"))
            async def refund(self) -> None: ...

    @property
    def url(self) -> str:
        return self.nodes[0].http_address

    async def key(self, name: str = "web") -> str:
        return await ApiKeys(self.nodes[0].runtime).create(Principal("app", name), 3600)

    @asynccontextmanager
    async def running(self, engine: str = "memory:", nodes: int = 1, **gateway: Any) -> AsyncIterator[None]:
        async with AsyncExitStack() as stack:
            for number in range(nodes):
                config = NodeConfig(
                    name=f"billing-{number}",
                    engine=engine,
                    http="127.0.0.1:0",
                    gateway={"api_keys": True, **gateway},
                )
                node = Node(self.app, config)
                await asyncio.create_task(node.start())  # In a task, so that it is not the current node.
                stack.push_async_callback(node.close)
                self.nodes.append(node)
            yield


@asynccontextmanager
async def foreign_server(handle: Callable[[web.BaseRequest], Awaitable[Any]]) -> AsyncIterator[str]:
    """Run a server that is not a gateway, such as a proxy with its own error pages, and yield its URL."""
    runner = web.ServerRunner(web.Server(handle), shutdown_timeout=0.01)
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", 0).start()
    try:
        yield f"http://127.0.0.1:{runner.addresses[0][1]}"
    finally:
        await runner.cleanup()


class TcpBalancer:
    """Gives each connection to the next server. It closes one instead of passing on a chunk that `loses`."""

    def __init__(self, urls: Sequence[str]) -> None:
        self.loses: Callable[[bytes], bool] = lambda _: False
        self._ports = itertools.cycle(int(url.rpartition(":")[2]) for url in urls)

    @asynccontextmanager
    async def running(self) -> AsyncIterator[str]:
        async with await asyncio.start_server(self._serve, "127.0.0.1", 0) as server:
            yield f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        from_server, to_server = await asyncio.open_connection("127.0.0.1", next(self._ports))
        await asyncio.gather(self._copy(reader, to_server), self._copy(from_server, writer))

    async def _copy(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(OSError):
            while (chunk := await reader.read(65536)) and not self.loses(chunk):
                writer.write(chunk)
        writer.close()
