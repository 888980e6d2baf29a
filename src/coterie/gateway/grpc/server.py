"""Serves the gateway's methods, health checks and reflection on a port of grpcio."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import suppress
from functools import partial

import grpc
from grpc.aio import ServicerContext
from grpc_health.v1 import health_pb2
from grpc_reflection.v1alpha import reflection, reflection_pb2

from ...errors import InvalidConfiguration
from ...kernel.settings.addresses import is_loopback
from ...ports.ranges import DAY_S
from ..app import Gateway
from ..config import GatewayConfig
from ..problems import HttpError, http_problem
from .call import GrpcCall
from .schema import ProtoSchema, Rpc
from .tls import server_credentials

__all__ = ["GrpcServer"]

_HEALTH = "grpc.health.v1.Health"
_MAX_STREAMS = 100
"""How many calls one connection carries at the same time. A client lets further ones wait."""
_CLOSE_S = 1.0


class GrpcServer:
    """`start` it once, then `drain` and `close` it. It has the limits and the certificates of the gateway."""

    def __init__(self, app: str, gateway: Gateway, config: GatewayConfig, address: str) -> None:
        if not config.secured and not is_loopback(address):
            raise InvalidConfiguration(
                f"listening for gRPC on {address}, beyond this machine, needs a token",
                hint="set COTERIE_HTTP_TOKEN to a secret, or listen on 127.0.0.1",
            )
        self.address: str = address
        """`host:port`; after `start`, with the port that was bound."""
        self._gateway = gateway
        self._config = config
        self._call = partial(GrpcCall, gateway, config)
        schema = ProtoSchema(app, gateway.services.values())
        schema.pool.AddSerializedFile(health_pb2.DESCRIPTOR.serialized_pb)
        services = [f"{schema.file.package}.{each.name}" for each in schema.file.service]
        self._reflection = reflection.aio.ReflectionServicer([*services, _HEALTH], schema.pool)
        self._server = grpc.aio.server(handlers=[self._routes(schema)], options=_options(config))
        self._stopping: asyncio.Task[None] | None = None

    async def start(self) -> None:
        """Bind the address and serve. Raises `InvalidConfiguration` if it cannot be bound."""
        try:
            if self._config.certificate:
                port = self._server.add_secure_port(self.address, server_credentials(self._config))
            else:
                port = self._server.add_insecure_port(self.address)
        except RuntimeError as error:
            raise InvalidConfiguration(
                f"the gRPC address {self.address} is in use, or not one of this machine's",
                hint="try --grpc 127.0.0.1:0 for any free port",
            ) from error
        self.address = f"{self.address.rpartition(':')[0]}:{port}"
        await self._server.start()

    async def drain(self, timeout_s: float) -> None:
        """Take no new call, and wait for those under way."""
        # If grpcio cut calls off itself, it would say UNAVAILABLE, which invites a proxy to repeat them.
        self._stopping = asyncio.create_task(self._server.stop(DAY_S))
        await asyncio.wait([self._stopping], timeout=timeout_s)

    async def close(self) -> None:
        """Stop at once: cancel the calls under way, and answer them with UNKNOWN."""
        self._gateway.cancel_all()
        await self._server.stop(_CLOSE_S)
        if self._stopping is not None:
            await self._stopping

    def _routes(self, schema: ProtoSchema) -> _Routes:
        # Each handler takes a stream: grpcio would wait for ever for a single request, even a stranger's.
        single, stream = grpc.stream_unary_rpc_method_handler, grpc.stream_stream_rpc_method_handler
        handlers = {
            path: (stream if rpc.method.streaming else single)(partial(self._answer, rpc))
            for path, rpc in schema.rpcs.items()
        }
        handlers[f"/{_HEALTH}/Check"] = single(self._check_health)
        handlers[f"/{_HEALTH}/Watch"] = None  # UNIMPLEMENTED without a token, so that clients do without.
        for version in ("v1", "v1alpha"):  # Their messages are the same.
            handlers[f"/grpc.reflection.{version}.ServerReflection/ServerReflectionInfo"] = stream(
                self._reflect, reflection_pb2.ServerReflectionRequest.FromString
            )
        return _Routes(handlers, stream(self._refuse))

    async def _answer(self, rpc: Rpc, _requests: object, context: ServicerContext) -> bytes | None:
        return await self._call(context).answer(rpc)

    async def _check_health(self, _requests: object, context: ServicerContext) -> bytes:
        """Answer alike for any service, so that strangers learn no names."""
        ready = await self._call(context).request("GET", "/readyz") == 200
        response = health_pb2.HealthCheckResponse(status="SERVING" if ready else "NOT_SERVING")
        return bytes(response.SerializeToString())

    async def _reflect(self, requests: AsyncIterator[object], context: ServicerContext) -> None:
        """Tell the schema to those who may read it as OpenAPI."""
        call = self._call(context)
        if await call.request("GET", "/openapi.json") != 200:
            await call.fail()
        with suppress(TimeoutError, grpc.aio.InternalError):  # The client is silent, or has left.
            async with asyncio.timeout(self._config.stall_timeout_s):
                await context.send_initial_metadata(())
                async for response in self._reflection.ServerReflectionInfo(requests, context):
                    await context.write(response.SerializeToString())

    async def _refuse(self, _requests: object, context: ServicerContext) -> None:
        """Answer for a method that does not exist. Strangers are told the same as for one that does."""
        call = self._call(context)
        if await call.request("GET", "/grpc") != 404:
            await call.fail()
        await call.fail(http_problem(HttpError(501, "there is no such method", hint="see `coterie proto`")))


class _Routes(grpc.GenericRpcHandler):  # type: ignore[misc]
    def __init__(self, handlers: dict[str, grpc.RpcMethodHandler], other: grpc.RpcMethodHandler) -> None:
        self._handlers = handlers
        self._other = other

    def service(self, details: grpc.HandlerCallDetails) -> grpc.RpcMethodHandler:
        return self._handlers.get(details.method, self._other)


def _options(config: GatewayConfig) -> list[tuple[str, int]]:
    options = {
        "so_reuseport": 0,  # Otherwise two nodes could share a port unnoticed.
        "max_allowed_incoming_connections": config.max_connections,
        "max_concurrent_streams": _MAX_STREAMS,
        "max_receive_message_length": config.max_body_bytes,
        "max_metadata_size": config.max_head_bytes,
        "absolute_max_metadata_size": config.max_head_bytes,
        "compression_enabled_algorithms_bitset": 1,  # None, as for HTTP: a small request could be a huge one.
        "server_handshake_timeout_ms": 1000 * config.head_timeout_s,
        "max_connection_idle_ms": 1000 * config.keep_alive_s,
        # Clients then find new nodes, and what a client never reads is not kept for ever.
        "max_connection_age_ms": 1000 * config.max_timeout_s,
        "max_connection_age_grace_ms": 1000 * max(config.stream_timeout_s, config.max_timeout_s),
    }
    return [(f"grpc.{name}", int(value)) for name, value in options.items()]
