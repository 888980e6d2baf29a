"""The demo's three node processes, their database, and the one link that can be cut."""

from __future__ import annotations

import asyncio
import json
import signal
import socket
import sys
from collections import deque
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, closing
from dataclasses import dataclass
from http.client import HTTPException, parse_headers
from io import BytesIO
from tempfile import TemporaryDirectory
from typing import Any
from urllib.parse import urlsplit

import msgspec

from ...errors import Outcome, Unavailable
from ...gateway.admin.demo import DemoReply
from ...node import NodeConfig, open_engine
from ...node.engines import open_wire
from ...ports.system import SystemClock, SystemEntropy
from ...testing.lab.network import Conditions, reserve_port
from ...testing.lab.proxy import Link, Proxy
from ..supervisor import Child, Supervisor
from .node import VARIABLE, Plan
from .remote_store import handlers_of

__all__ = ["FAR", "NODES", "PATIENCE_S", "DemoCluster", "Visitor"]

NODES = ("berlin", "paris", "sydney")
FAR = "sydney"
"""The node that reaches the others, and the database, only through the link."""
PATIENCE_S = 120.0


@dataclass
class Visitor:
    """A client that sends back the header `coterie-seen`, as a browser does with the cookie."""

    seen: str = ""


class DemoCluster:
    """Runs the nodes within `running`."""

    def __init__(self) -> None:
        self.data: str = ""
        self.children: dict[str, Child] = {}
        self._link = Link()
        self._output: deque[str] = deque(maxlen=10)

    def set_link(self, *, cut: bool) -> None:
        """Stop all bytes between the two sides, or let them pass again."""
        self._link.set(Conditions(cut=cut))

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Start everything. At the end no process and no file is left."""
        async with AsyncExitStack() as stack:
            self.data = stack.enter_context(TemporaryDirectory(prefix="coterie-"))
            for plan in await self._open_network(stack):
                self.children[plan.name] = Child(
                    name=plan.name,
                    arguments=(sys.executable, "-P", "-m", Plan.__module__),
                    environment={VARIABLE: msgspec.json.encode(plan).decode()},
                )
            children = list(self.children.values())
            supervisor = Supervisor(
                children,
                restart=True,
                show=lambda *_, **__: None,
                note=lambda _, line: self._output.append(line),
            )
            supervising = asyncio.create_task(supervisor.run())
            try:
                await self._wait_ready()
                yield
            finally:
                supervisor.stop()
                for child in children:  # Their data is thrown away, so they need not drain.
                    child.send(signal.SIGKILL)
                await supervising

    async def _open_network(self, stack: AsyncExitStack) -> list[Plan]:
        """Serve the database, and give it and each node a proxy for callers from the other side."""

        def free_port() -> int:
            reserved: list[socket.socket] = []
            port = reserve_port(reserved)
            for each in reserved:
                stack.enter_context(each)
            return port

        url = NodeConfig(data=self.data).engine_url("shop")
        engine = await open_engine(url, clock=SystemClock(), entropy=SystemEntropy())
        stack.push_async_callback(engine.close)
        assert engine.store is not None  # noqa: S101 - the default engine has both
        assert engine.log is not None  # noqa: S101
        direct, proxied = {}, {}
        for name in (*NODES, "database"):
            own, public = free_port(), free_port()
            direct[name], proxied[name] = f"127.0.0.1:{own}", f"127.0.0.1:{public}"
            proxy = Proxy(("127.0.0.1", own), name, lambda _: "", lambda *_: self._link, None)
            await proxy.start(public)
            stack.push_async_callback(proxy.close)
        wire = open_wire(NodeConfig(), entropy=SystemEntropy())
        stack.push_async_callback(wire.close)
        await wire.listen(direct["database"], handlers_of(engine.store, engine.log))

        def routes(name: str) -> dict[str, str]:
            return {direct[other]: proxied[other] for other in direct if (name == FAR) != (other == FAR)}

        guarantees = engine.store.guarantees, engine.log.guarantees
        return [Plan(n, self.data, direct[n], direct["database"], guarantees, routes(n)) for n in NODES]

    async def _wait_ready(self) -> None:
        for _ in range(int(10 * PATIENCE_S)):
            states = {child.state for child in self.children.values()}
            if states == {"ready"}:
                return
            if "given up" in states:
                break
            await asyncio.sleep(0.1)
        error = Unavailable("the nodes of the demo did not start", outcome=Outcome.NOT_APPLIED)
        for line in self._output:
            error.add_note(line)
        raise error

    async def call(
        self, node: str, method: str, visitor: Visitor | None = None, **arguments: Any
    ) -> DemoReply:
        """Call a method of the shop at the HTTP gateway of `node`."""
        url, body, visitor = urlsplit(self.children[node].url), json.dumps(arguments), visitor or Visitor()
        head = [f"POST /Shop/{method} HTTP/1.0", f"host: {url.netloc}", "content-type: application/json"]
        head += [f"content-length: {len(body)}", *[f"coterie-seen: {visitor.seen}"] * bool(visitor.seen)]
        try:
            async with asyncio.timeout(PATIENCE_S):
                reader, writer = await asyncio.open_connection(url.hostname, url.port)
                with closing(writer):
                    writer.write("\r\n".join([*head, "", body]).encode())
                    response = BytesIO(await reader.read())
            _, status, *_ = response.readline().split()
            visitor.seen = parse_headers(response).get("coterie-seen", visitor.seen)
            value = json.loads(response.read() or "null")
        except (OSError, ValueError, HTTPException):
            return DemoReply(error="no_answer")
        return DemoReply(value) if status.startswith(b"2") else DemoReply(error=value["code"])
