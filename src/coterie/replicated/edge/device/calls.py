"""Calls from an edge to the centre's services and actors, sent as ordinary HTTP requests."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Self

import msgspec

from coterie._core.kernel.runtime import Runtime

from ..settings import EdgeSettings
from .bindings import CentreOnly

__all__ = ["CentreRoute"]


import hashlib
from http import HTTPStatus

from coterie._core.effects.error_registry import ErrorRegistry
from coterie._core.ports.context import Metadata, trace_in
from coterie._core.ports.wire import Failure
from coterie.errors import (
    CoterieError,
    DeadlineExceeded,
    InvalidArgument,
    Outcome,
    PermissionDenied,
    Unavailable,
    Unsupported,
)
from coterie.services.directory import ServiceEndpoint
from coterie.services.spec import MethodSpec, ServiceSpec

from .client import Edge

if TYPE_CHECKING:
    from .http import Gateways, Response


class _Problem(msgspec.Struct):
    """The JSON body of an error response (problem details) from the centre's gateway."""

    code: str
    detail: str
    outcome: Outcome
    hint: str | None = None
    fields: msgspec.Raw = msgspec.Raw(b"null")


class CentreRoute(CentreOnly):
    """Sends an edge's service calls to the centre, acting as both service directory and channel.

    A call goes to the gateway that the edge syncs with, and fails at once while the edge is offline.
    """

    def __init__(self, runtime: Runtime, edge: Edge, services: Mapping[str, ServiceSpec]) -> None:
        super().__init__("the centre's streaming methods")
        self.serving: Mapping[str, Sequence[ServiceEndpoint]] = dict.fromkeys(
            services, (ServiceEndpoint("centre", "centre"),)
        )
        self._runtime = runtime
        self._edge = edge
        self._methods = {each.target: each for spec in services.values() for each in spec.methods.values()}
        self._gateways: Gateways | None = None

    def endpoints(self, service: str) -> Sequence[ServiceEndpoint]:
        return self.serving.get(service, ())

    async def wait_changed(self) -> None:
        await asyncio.Event().wait()

    def __getitem__(self, address: str) -> Self:
        return self

    async def request(
        self, target: str, body: bytes, *, timeout_s: float, metadata: Metadata | None
    ) -> bytes:
        """Send a call to the centre as JSON over HTTP. The contract is that of `Channel.request`."""
        metadata = metadata or Metadata()
        who = metadata.principal
        if who is not None:
            raise Unsupported(
                f"an edge node cannot call the centre for {who}: the call would have the edge's own rights",
                hint="if that is what you want, call within `with acting_as(None):`",
            )
        method = self._methods[target.partition("(")[0]]
        try:
            async with asyncio.timeout(timeout_s):
                response = await self._post(method, _as_json(method, target, body), metadata, timeout_s)
        except TimeoutError:
            message = f"the centre did not answer in {timeout_s:.3g} s"
            raise DeadlineExceeded(message, outcome=Outcome.UNKNOWN) from None
        except Unavailable as error:
            if error.outcome is Outcome.UNKNOWN:
                raise
            # A refusal opens no circuit breaker, which would stay open after the edge has reconnected.
            hint = "try again later; or run the service on the edge, with --local-services"
            raise Failure(error.code, error.message, hint=hint, outcome=error.outcome, refused=True) from None
        if response.status != HTTPStatus.OK:
            raise _error_of(response, self._runtime.app.errors)
        try:
            return method.result.encode(method.result.decode_json(response.body))
        except InvalidArgument as error:
            raise method.bad_result(error) from error

    async def _post(self, method: MethodSpec, body: bytes, metadata: Metadata, timeout_s: float) -> Response:
        from .http import Gateways  # aiohttp takes long to load.

        link = self._edge.connection()
        if self._gateways is None:
            self._gateways = Gateways(self._runtime.config.of(EdgeSettings))
        headers = (trace_in(metadata.context) or {}) | {
            "content-type": "application/json",
            "coterie-timeout": f"{max(1, int(1000 * min(timeout_s, link.max_timeout_s))) / 1000:.3f}",
        }
        key = metadata.idempotency_key
        if key:
            if not key.isascii():  # The header takes only ASCII.
                key = hashlib.sha256(key.encode()).hexdigest()
            headers["idempotency-key"] = f'"{key}"'
        return await self._gateways.post(link, f"/{method.service}/{method.name}", body, headers, timeout_s)

    async def close(self) -> None:
        """Close the connections to the centre."""
        if self._gateways is not None:
            await self._gateways.close()


def _as_json(method: MethodSpec, target: str, body: bytes) -> bytes:
    """Convert a call's encoded arguments to a JSON object, omitting those that have their default value."""
    values = method.decoder(target)(body)
    codec = method.arguments_json
    given = method.given(values)
    everything = codec.encode_json(
        codec.type(**{p.name: v for p, v in zip(method.parameters, values, strict=True)})
    )
    encoded = msgspec.json.decode(everything, type=dict[str, msgspec.Raw])
    return msgspec.json.encode({name: value for name, value in encoded.items() if name in given})


def _error_of(response: Response, errors: ErrorRegistry) -> Exception:
    """Convert an HTTP error response of the centre to the exception that a `Channel` would raise."""
    try:
        problem = msgspec.json.decode(response.body, type=_Problem)
    except (msgspec.DecodeError, UnicodeDecodeError):
        message = f"the centre answered {response.status}, but that answer is not from a gateway"
        return Unavailable(message, hint="check any proxy in between", outcome=Outcome.UNKNOWN)
    code = problem.code
    message = problem.detail
    with_fields = errors.from_json(code, bytes(problem.fields))
    if with_fields is not None:
        return errors.to_failure(with_fields)
    declared = errors.declares(code)
    if response.status == HTTPStatus.UNAUTHORIZED and not declared:
        code = PermissionDenied.code
    arguments = msgspec.msgpack.encode(((message,), {})) if declared else b""
    failure = Failure(code, message, hint=problem.hint or "", outcome=problem.outcome, detail=arguments)
    error = errors.from_failure(failure)
    if not declared and isinstance(error, CoterieError):
        error.retry_after_s = None
        if response.retry_after.isdecimal():
            error.retry_after_s = min(float(response.retry_after), 86400)
        return errors.to_failure(error)
    return failure
