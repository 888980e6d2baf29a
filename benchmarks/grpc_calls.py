"""The processor time of a gRPC call: the gateway beside a bare grpcio server.

    python -m benchmarks.grpc_calls [--quick] [--json]

Each server runs in a process of its own, reads the same order and answers with its receipt. As in the
benchmark of HTTP, the gateway is that of one node, which hosts the service.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

import grpc
import psutil  # type: ignore[import-untyped]
from google.protobuf import message_factory

from coterie.services.grpc.schema import ProtoSchema
from coterie.services.spec import describe

from ._harness import Goal, Row, Sample, compare, loop_factory, main, take_turns, worker
from .http import HOST, Shop, start_node

__all__ = ["TITLE", "run"]

TITLE = "A small gRPC call"
IN_FLIGHT = 64


def _messages() -> list[Any]:
    pool = ProtoSchema("shop", [describe(Shop)]).pool
    found = (pool.FindMessageTypeByName(f"shop.ShopBuy{kind}") for kind in ("Request", "Response"))
    return [message_factory.GetMessageClass(each) for each in found]


async def _serve(name: str) -> None:
    request, response = _messages()

    async def buy(given: Any, context: object) -> Any:
        return response(value=f"receipt-{given.order.id}")

    if name == "coterie":
        address = (await start_node(grpc=f"{HOST}:0")).runtime.addresses["grpc"]
    else:
        handler = grpc.unary_unary_rpc_method_handler(buy, request.FromString, response.SerializeToString)
        bare = grpc.aio.server(handlers=[grpc.method_handlers_generic_handler("shop.Shop", {"Buy": handler})])
        address = f"{HOST}:{bare.add_insecure_port(f'{HOST}:0')}"
        await bare.start()
    print(address, flush=True)
    await asyncio.Event().wait()


async def _load(address: str, server: psutil.Process, calls: int) -> Sample:
    """Return the server's microseconds of processor time for each call."""
    request, response = _messages()
    order = request(order={"id": "order-000001", "sku": "green-tea", "quantity": 2, "amount": 1990})
    sent, expected = order.SerializeToString(), response(value="receipt-order-000001").SerializeToString()
    async with grpc.aio.insecure_channel(address) as channel:
        buy = channel.unary_unary("/shop.Shop/Buy")

        async def client() -> None:
            for _ in range(calls):
                if await buy(sent) != expected:
                    raise RuntimeError("not the expected answer")

        before_s = sum(server.cpu_times()[:2])
        await asyncio.gather(*(client() for _ in range(IN_FLIGHT)))
        return Sample((sum(server.cpu_times()[:2]) - before_s) * 1e6 / (calls * IN_FLIGHT))


def run(quick: bool = False) -> list[Row]:
    """Measure both servers in turn."""
    rounds, calls = (3, 20) if quick else (7, 100)
    with ExitStack() as stack:
        runner = stack.enter_context(asyncio.Runner(loop_factory=loop_factory))

        def load(name: str) -> Callable[[], Sample]:
            process, address = stack.enter_context(worker("grpc_calls", "--serve", name))
            return lambda: runner.run(_load(address, psutil.Process(process.pid), calls))

        samples = take_turns({name: load(name) for name in ("grpcio", "coterie")}, rounds=rounds)
        goals = [Goal("coterie", of="grpcio", at_most=1.6)]
        return compare("call", samples, in_flight=IN_FLIGHT, unit="µs", goals=goals)


if __name__ == "__main__":
    if sys.argv[1:2] == ["--serve"]:
        with asyncio.Runner(loop_factory=loop_factory) as serving:
            serving.run(_serve(sys.argv[2]))
    else:
        main(TITLE, run, sys.argv[1:])
