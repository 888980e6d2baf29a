"""A shop whose parts run on different nodes, and a collector that speaks OTLP over HTTP."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import httpx

from coterie import App, Transaction, step
from coterie.gateway.admin.traces import Trace, trace
from coterie.kernel import NodeConfig
from coterie.kernel.members import members_of
from coterie.kernel.telemetry.tracing import Tracer
from coterie.node import Node
from coterie.ports.context import CURRENT, trace_ids

TRACE, SPAN = "4bf92f3577b34da6a3ce929d0e0e4736", "00f067aa0ba902b7"
SAMPLED = f"00-{TRACE}-{SPAN}-01"
TREE = """\
POST /Shop/buy @front
 Shop/buy @front
  acquire lock @front
  Orders/place @front
   Orders/place @orders
    start checkout @orders
     workflow checkout @orders
      step pay @orders
       Bank/charge @orders
        Bank/charge @bank
      step book @orders
       transaction book @orders
        read sold @orders
        create sales @orders
         ~process sales @bank
          commit shipped @bank
        commit sold @orders""".splitlines()
"""One purchase. `~` marks a span that is reached by a link."""


def program(role: str, charging: Callable[[], Awaitable[object]] = lambda: asyncio.sleep(0)) -> App:  # noqa: C901
    app = App("shop")
    sold, shipped, sales = (
        app.map("sold", int),
        app.map("shipped", int),
        app.topic("sales", str, partitions=1),
    )

    class Bank:
        async def charge(self, sku: str) -> str:
            await charging()
            if sku == "bug":
                raise KeyError(sku)
            return ids.request_id if (ids := trace_ids()) else ""

        async def statement(self) -> AsyncIterator[int]:
            for _ in range(2):
                yield await sold.get("tea") or 0

    class Orders:
        async def place(self, sku: str) -> str:
            return await workflow.options(id=f"order-{sku}").run(sku)

    class Shop:
        async def buy(self, sku: str) -> str:
            async with app.lock(sku):
                return await orders.place(sku)

        async def tip(self, sku: str) -> str:
            return await bank.charge(sku)

        async def audit(self) -> int:
            return sum([each async for each in bank.statement()])

    async def pay(sku: str) -> str:
        return await bank.charge(sku)

    async def book(txn: Transaction, sku: str) -> None:
        txn.put(sold, sku, await txn.get(sold, sku, 0) + 1)
        txn.publish(sales, sku)

    book.__qualname__, pay.__qualname__ = "book", "pay"
    booking = app.transactional(book)

    async def checkout(sku: str) -> str:
        receipt = await step(pay, sku)
        await step(booking, sku)
        return receipt

    async def ship(sku: str) -> None:
        await shipped.put(sku, 1)

    app.service({"front": Shop, "orders": Orders, "bank": Bank}[role])
    orders, bank = app.client(Orders), app.client(Bank)
    if role == "orders":
        workflow = app.workflow(checkout)
    if role == "bank":
        sales.subscribe(group="shipping")(ship)
    return app


@asynccontextmanager
async def shop(
    data: Path, *hooks: Any, **settings: Any
) -> AsyncIterator[tuple[httpx.AsyncClient, list[Node]]]:
    """Run the three nodes on TCP and SQLite. Yield an HTTP client, and the nodes from front to bank."""
    async with AsyncExitStack() as stack:
        nodes = []
        for role in ("front", "orders", "bank"):
            http = "127.0.0.1:0" if role == "front" else "off"
            config = NodeConfig(
                name=role,
                data=str(data),
                http=http,
                lease_s=60,
                gossip_s=0,
                **{"trace_slow_s": 600, **settings},
            )
            nodes.append(node := Node(program(role, *hooks), config))
            await node.start()
            stack.push_async_callback(node.close)
        await until(lambda: all(len(members_of(node.runtime)) == 3 for node in nodes))
        CURRENT.set(nodes[0].call)
        async with httpx.AsyncClient(
            base_url=nodes[0].http_address, timeout=None, verify=False, trust_env=False
        ) as client:
            yield client, nodes


async def until(holds: Callable[[], object]) -> None:
    while not holds():
        await asyncio.sleep(0.01)


def tracer_of(node: Node) -> Tracer:
    assert node.runtime.operations.tracer
    return node.runtime.operations.tracer


def counted(node: Node, metric: str) -> dict[str, Any]:
    return {
        "".join(s.labels): s.value for f in node.collect() if f.name == metric for s in f.samples if s.value
    }


async def finished(node: Node, id_: str, last: str = "") -> Trace:
    """Return a trace once all its spans have ended, among them one called `last`."""
    while True:
        found = await trace(node.runtime, id_)
        if not any(row.span.running for row in found.rows) and any(
            last in row.span.name for row in found.rows
        ):
            return await trace(node.runtime, id_)
        await asyncio.sleep(0.02)


def outline(found: Trace) -> list[str]:
    return [f"{' ' * row.depth}{'~' * row.linked}{row.span.name} @{row.span.node}" for row in found.rows]


class Collector(ThreadingHTTPServer):
    """Keeps each span with the attributes of its resource. It answers only while `open` is set."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Receiver)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.spans: list[tuple[dict[str, Any], Any]] = []
        self.keys: set[str | None] = set()
        self.open = threading.Event()
        self.open.set()


def plain(attributes: Any) -> dict[str, Any]:
    return {each.key: getattr(each.value, each.value.WhichOneof("value")) for each in attributes}


class _Receiver(BaseHTTPRequestHandler):
    server: Collector

    def do_POST(self) -> None:
        from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest

        body = self.rfile.read(int(self.headers["content-length"]))
        self.server.keys.add(self.headers["api-key"])
        self.server.open.wait()
        if self.path == "/v1/traces":
            for each in ExportTraceServiceRequest.FromString(body).resource_spans:
                resource = plain(each.resource.attributes)
                self.server.spans += [(resource, span) for scope in each.scope_spans for span in scope.spans]
        self.send_response_only(200)
        self.end_headers()
