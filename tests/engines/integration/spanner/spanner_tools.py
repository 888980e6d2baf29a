"""Engines on an emulator of their own, and a relay before it that counts calls and can spoil them."""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import grpc
import grpc.aio
from lab import servers as lab

from coterie._core.node.engines import open_engine
from coterie._core.system import SystemClock, SystemEntropy


@asynccontextmanager
async def store_at(url: str) -> AsyncIterator[Any]:
    engine = await open_engine(url, clock=SystemClock(), entropy=SystemEntropy())
    try:
        yield engine.store
    finally:
        await engine.close()


class Relay(grpc.GenericRpcHandler):
    """`refused` and `lost` name methods that fail with a status, before or after the emulator ran them."""

    def __init__(self, channel: Any) -> None:
        self.url = ""
        self.calls: Counter[str] = Counter()
        self.called = asyncio.Event()
        self.refused: dict[str, grpc.StatusCode] = {}
        self.lost: dict[str, grpc.StatusCode] = {}
        self._channel = channel

    def service(self, details: Any) -> Any:
        name = details.method.rpartition("/")[2]

        async def pass_on(request: bytes, context: Any) -> AsyncIterator[bytes]:
            self.calls[name] += 1
            if name in self.refused:
                await context.abort(self.refused[name], "refused by the relay")
            try:
                answers = [each async for each in self._channel.unary_stream(details.method)(request)]
            except grpc.aio.AioRpcError as error:
                await context.abort(error.code(), error.details())
            self.called.set()
            if name in self.lost:
                await context.abort(self.lost[name], "lost by the relay")
            for answer in answers:
                yield answer

        return grpc.unary_stream_rpc_method_handler(pass_on)


@asynccontextmanager
async def relay_to(cluster: lab.Cluster) -> AsyncIterator[Relay]:
    address = str(cluster.addresses[0])
    async with grpc.aio.insecure_channel(address, [("grpc.enable_http_proxy", 0)]) as channel:
        relay = Relay(channel)
        server = grpc.aio.server(handlers=[relay])
        relay.url = cluster.url.replace(address, f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}")
        await server.start()
        try:
            yield relay
        finally:
            await server.stop(None)
