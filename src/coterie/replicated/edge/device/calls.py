"""Calls from an edge to the centre's services and actors, sent as ordinary HTTP requests."""

import asyncio
from collections.abc import Mapping, Sequence
from http import HTTPStatus
from typing import Self

from msgspec.structs import replace

from coterie._core.effects.error_registry import ErrorRegistry
from coterie._core.kernel.remote_methods import method_in
from coterie._core.kernel.runtime import Runtime
from coterie._core.ports.context import Metadata
from coterie._core.ports.wire import Failure
from coterie.errors import (
    DeadlineExceeded,
    InvalidArgument,
    Outcome,
    PermissionDenied,
    Unavailable,
    Unsupported,
)
from coterie.services.apps.messages import failure_of, read_problem, request_of, result_of
from coterie.services.apps.transport import Request
from coterie.services.directory import ServiceEndpoint
from coterie.services.spec import ServiceSpec

from ..settings import EdgeSettings
from .bindings import CentreOnly
from .client import Edge
lazy from .http import Gateways, Response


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
        method = self._methods[method_in(target)]
        try:
            async with asyncio.timeout(timeout_s):
                response = await self._post(request_of(method, target, body, metadata, timeout_s))
        except TimeoutError:
            message = f"the centre did not respond within {timeout_s:.3g} s"
            raise DeadlineExceeded(message, outcome=Outcome.UNKNOWN) from None
        except Unavailable as error:
            if error.outcome is Outcome.UNKNOWN:
                raise
            # A refusal opens no circuit breaker, which would stay open after the edge has reconnected.
            hint = "try again later; or run the service on the edge, with --local-services"
            raise Failure(error.code, error.message, hint=hint, outcome=error.outcome, refused=True) from None
        if response.status != HTTPStatus.OK:
            raise _error_of(response, self._runtime.app._errors)
        try:
            return result_of(method, response.body)
        except InvalidArgument as error:
            raise method.bad_result(error) from error

    async def _post(self, request: Request) -> Response:
        link = self._edge._current_connection()
        if self._gateways is None:
            self._gateways = Gateways(self._runtime.config.of(EdgeSettings))
        timeout_s = max(min(request.timeout_s, link.max_timeout_s), 0.001)
        headers = {**request.headers, "coterie-timeout": f"{timeout_s:.3f}"}
        return await self._gateways.post(link, request.path, request.body, headers, request.timeout_s)

    async def close(self) -> None:
        """Close the connections to the centre."""
        if self._gateways is not None:
            await self._gateways.close()


def _error_of(response: Response, errors: ErrorRegistry) -> Exception:
    """Convert an HTTP error response of the centre to the exception that a `Channel` would raise."""
    problem = read_problem(response.body)
    if problem is None:
        message = f"the centre responded with {response.status}, but the response is not from a gateway"
        return Unavailable(message, hint="check any proxy in between", outcome=Outcome.UNKNOWN)
    if response.status == HTTPStatus.UNAUTHORIZED and not errors.declares(problem.code):
        problem = replace(problem, code=PermissionDenied.code)
    return failure_of(problem, errors, response.retry_after)
