"""Serves the gateway's methods, health checks and reflection to clients of gRPC."""

import asyncio
import logging
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import suppress
from functools import partial
from typing import ClassVar

import msgspec
from google.protobuf.message import DecodeError
from grpc_health.v1 import health_pb2
from grpc_reflection.v1alpha import reflection, reflection_pb2
from h2.exceptions import ProtocolError

from coterie._ops.http.accepted import AcceptedClient, too_many_connections
from coterie._ops.http.app import Gateway
from coterie._ops.http.problems import STATUSES, HttpError, coterie_problem, http_problem, internal_problem
from coterie._ops.http.server import HttpListener
from coterie.errors import CoterieError, DeadlineExceeded

from ..spec import ServiceSpec
from .call import GrpcCall
from .connection import GrpcConnection, GrpcStream
from .schema import ProtoSchema

_log = logging.getLogger("coterie.gateway")
_HEALTH = "grpc.health.v1.Health"
_REFLECTION = {f"/grpc.reflection.{each}.ServerReflection/ServerReflectionInfo" for each in ("v1", "v1alpha")}
"""The paths of gRPC server reflection. Versions v1 and v1alpha use identical messages."""


class GrpcServer(HttpListener):
    """Listens for gRPC on its own port, with the HTTP gateway's limits and certificates."""

    protocol: ClassVar[str] = "gRPC"
    alpn: ClassVar[tuple[str, ...]] = ("h2",)

    def __init__(self, app: str, services: Iterable[ServiceSpec], gateway: Gateway, address: str) -> None:
        super().__init__(gateway, msgspec.structs.replace(gateway.config, address=address))
        schema = ProtoSchema(app, services)
        schema.pool.AddSerializedFile(health_pb2.DESCRIPTOR.serialized_pb)
        names = [f"{schema.file.package}.{each.name}" for each in schema.file.service]
        self._rpcs = schema.rpcs
        self._checked = {"", _HEALTH, *names}
        self._reflection = reflection.aio.ReflectionServicer([*names, _HEALTH], schema.pool)

    def _connection_maker(self) -> Callable[[], AcceptedClient]:
        return partial(GrpcConnection, self._shared, self._serve, self.gateway.monotonic)

    async def _serve(self, stream: GrpcStream) -> None:
        call = GrpcCall(stream)
        try:
            await self._route(call)
        except HttpError as error:
            call.problem = http_problem(error)
        except CoterieError as error:
            call.problem = coterie_problem(error, STATUSES.get(type(error), 500))[0]
        except ProtocolError:  # The client has left.
            return
        except Exception:  # noqa: BLE001 - the gateway answers errors itself, so this is a bug
            _log.exception("the gateway failed while handling a gRPC call")
            call.problem = internal_problem("gRPC")
        with suppress(ProtocolError):
            call.end()

    async def _route(self, call: GrpcCall) -> None:
        headers = dict(call.stream.headers)
        connection = call.stream.connection
        path = headers.get(b":path", b"").decode("latin-1")
        # A web page of another site cannot send these types.
        if headers.get(b"content-type") not in {b"application/grpc", b"application/grpc+proto"}:
            raise HttpError(501, "this port accepts only gRPC, with protobuf")
        if path.startswith(f"/{_HEALTH}/"):
            await self._check_health(call, path)
        elif connection in self._shared.excess:
            connection.retire()
            raise too_many_connections()
        elif path in self._rpcs:
            await call.answer(self._rpcs[path], headers.get(b"grpc-timeout"))
        elif path in _REFLECTION:
            if await call.request("GET", "/openapi.json") == 200:  # It reveals as much as reflection.
                await self._reflect(call.stream)
        elif await call.request("GET", "/grpc") == 404:  # Authenticate first, to hide which methods exist.
            raise HttpError(
                501, f"there is no such method: {path!r:.100}", hint="see `coterie services proto`"
            )

    async def _check_health(self, call: GrpcCall, path: str) -> None:
        """Answer a gRPC health check. Probes have no credentials, so no authentication is needed."""
        if not path.endswith("/Check"):
            raise HttpError(501, "the health service implements only Check")
        try:
            asked = health_pb2.HealthCheckRequest.FromString(
                await asyncio.wait_for(call.stream.read(), 1.0) or b""
            )
        except DecodeError, TimeoutError:
            raise HttpError(400, "the health check received no valid request within 1 s") from None
        if asked.service not in self._checked:
            raise HttpError(404, f"there is no such service: {asked.service!r:.100}")
        ready = await call.request("GET", "/readyz") == 200
        response = health_pb2.HealthCheckResponse(status="SERVING" if ready else "NOT_SERVING")
        with suppress(TimeoutError):
            async with asyncio.timeout(1.0):  # Anonymous clients must not hold streams open.
                return await call.stream.write(response.SerializeToString())
        raise DeadlineExceeded("the client did not read the response within 1 s")

    async def _reflect(self, stream: GrpcStream) -> None:
        async def requests() -> AsyncIterator[object]:
            with suppress(DecodeError, TimeoutError):
                while (
                    data := await asyncio.wait_for(stream.read(), self._config.body_timeout_s)
                ) is not None:
                    yield reflection_pb2.ServerReflectionRequest.FromString(data)

        async for response in self._reflection.ServerReflectionInfo(requests(), None):
            await stream.write(response.SerializeToString())
