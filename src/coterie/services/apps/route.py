"""Sends a client's calls to the HTTP gateway of another app."""

import asyncio
from collections.abc import AsyncGenerator, Callable, Iterator, Mapping, Sequence
from contextlib import aclosing, contextmanager
from http import HTTPStatus
from typing import Self

from msgspec.structs import replace

from coterie._core.effects.error_registry import ErrorRegistry
from coterie._core.errors import error_of_code
from coterie._core.kernel.remote_methods import method_in
from coterie._core.kernel.settings.config import app_variable
from coterie._core.ports.context import Metadata
from coterie._ops.http.problems import NO_ROUTE
from coterie.errors import (
    CoterieError,
    DeadlineExceeded,
    InvalidArgument,
    NotFound,
    Outcome,
    Parked,
    PermissionDenied,
    RemoteError,
    TooLarge,
    Unavailable,
)

from ..calling.plans import MAX_TIMEOUT_S
from ..directory import ServiceEndpoint
from ..outcomes import KeyExpired, too_late
from ..spec import MethodSpec, ServiceSpec, UnreadableResult
from .exported import RUNS_SUFFIX
from .messages import ReceivedProblem, failure_of, read_problem, request_of, result_of
from .transport import ConnectionBroke, NoRoute, Response, ResponseTooLarge, TokenRefused, Transport

_MAX_RESPONSE_BYTES = 16 * 1024 * 1024
"""The size limit of a result, an error, or one item of a stream."""
_EVENTS = "text/event-stream"
"""Streams use server-sent events, because a proxy may hide that a response without an end marker was cut."""
_PROXY_TIMEOUTS = frozenset({HTTPStatus.REQUEST_TIMEOUT, HTTPStatus.GATEWAY_TIMEOUT, 524})
_LONG_SILENCE_S = 5.0
"""A connection that breaks after this much silence has probably met the idle timeout of a proxy."""
_PROXY_DENIALS = frozenset({HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN})
_OWN_CODES = frozenset({"internal", "bad_request", KeyExpired.code})
"""The codes that a gateway sends besides those of `coterie.errors` and of declared errors."""


class _Silence:
    """Measures how long the caller has been waiting for the provider."""

    def __init__(self) -> None:
        self._time = asyncio.get_running_loop().time
        self.restart()

    def restart(self) -> None:
        self._since = self._time()

    @property
    def seconds(self) -> float:
        return self._time() - self._since


class ProviderRoute:
    """The directory and the channel of a client whose service belongs to the app `app`.

    `transport` returns the provider's HTTP client, or raises `InvalidConfiguration`.
    """

    def __init__(
        self, app: str, service: ServiceSpec, transport: Callable[[], Transport], errors: ErrorRegistry
    ) -> None:
        self.serving: Mapping[str, Sequence[ServiceEndpoint]] = {service.name: (ServiceEndpoint(app, app),)}
        self._app = app
        self._methods = {each.target: each for each in service.methods.values()}
        self._transport = transport
        self._errors = errors

    async def wait_changed(self) -> None:
        """Wait forever, because the only endpoint is the provider's URL."""
        await asyncio.Event().wait()

    def __getitem__(self, address: str) -> Self:
        return self

    async def request(
        self, target: str, body: bytes, *, timeout_s: float, metadata: Metadata | None
    ) -> bytes:
        """Make a call. The contract is that of `Channel.request`."""
        method = self._methods[method_in(target)]
        request = request_of(method, target, body, metadata, timeout_s)
        with self._timed(method, timeout_s, _Silence()):
            async with self._transport().post(request) as response:
                await self._check(method, response, "application/json")
                return self._result(method, await self._read(response))

    async def stream(
        self, target: str, body: bytes, *, timeout_s: float | None, metadata: Metadata | None
    ) -> AsyncGenerator[bytes]:
        """Call a streaming method. The contract is that of `Channel.stream`."""
        method = self._methods[method_in(target)]
        is_endless = timeout_s is None
        timeout_s = MAX_TIMEOUT_S if timeout_s is None else timeout_s
        request = request_of(method, target, body, metadata, timeout_s)
        request = request._replace(headers={**request.headers, "accept": _EVENTS}, is_endless=is_endless)
        silence = _Silence()
        with self._timed(method, timeout_s, silence):
            async with (
                self._transport().post(request) as response,
                aclosing(self._events(response)) as events,
            ):
                await self._check(method, response, _EVENTS)
                async for name, data in events:
                    if name == b"end":
                        return
                    if name == b"error":
                        raise self._error(method, response, data)
                    yield self._result(method, data)
                    silence.restart()
            raise ConnectionBroke(f"the stream {method.target} of the app {self._app!r} was cut off")

    @contextmanager
    def _timed(self, method: MethodSpec, timeout_s: float, silence: _Silence) -> Iterator[None]:
        if timeout_s <= 0:
            raise too_late(method, Outcome.NOT_APPLIED)
        try:
            yield
        except TimeoutError:
            message = f"the app {self._app!r} did not respond to {method.target} within {timeout_s:.3g} s"
            raise DeadlineExceeded(message) from None
        except ConnectionBroke as error:
            if silence.seconds < _LONG_SILENCE_S:
                raise Unavailable(error.message) from None
            # As an outage, a method that is too slow for the proxy would be repeated forever.
            message = f"{error.message} after {silence.seconds:.0f} s without a response from {method.target}"
            raise DeadlineExceeded(message, hint="check the idle timeouts of proxies") from None

    async def _check(self, method: MethodSpec, response: Response, expected_type: str) -> None:
        """Raise the error that a response stands for, unless the response is a result."""
        if response.status == HTTPStatus.OK and response.content_type == expected_type:
            return
        if response.content_type == "application/problem+json":
            raise self._error(method, response, await self._read(response))
        if response.status == HTTPStatus.OK and response.content_type in {
            "application/json",
            "application/x-ndjson",
        }:
            raise self._mismatch(method, "only one of the two declarations is a stream")
        raise self._not_from_the_gateway(method, response.status)

    async def _read(self, response: Response) -> bytes:
        body = bytearray()
        async for chunk in response.chunks:
            body += chunk
            self._check_size(body)
        return bytes(body)

    async def _events(self, response: Response) -> AsyncGenerator[tuple[bytes, bytes]]:
        """Yield the name and the data of each event. The gateway sends the data as one line."""
        unread = bytearray()
        name = b""
        async for chunk in response.chunks:
            unread += chunk
            if b"\n" in chunk:
                *lines, unread = unread.split(b"\n")
                for line in lines:
                    field, _, value = bytes(line).partition(b":")
                    if field == b"event":
                        name = value.strip()
                    elif field == b"data":
                        yield name, value
                        name = b""
            self._check_size(unread)

    def _check_size(self, body: bytearray) -> None:
        if len(body) > _MAX_RESPONSE_BYTES:
            raise ResponseTooLarge(
                f"a response of the app {self._app!r} exceeds the limit of {_MAX_RESPONSE_BYTES:,} bytes",
                hint="use a stream, or return a reference to the data",
                outcome=Outcome.UNKNOWN,
            )

    def _result(self, method: MethodSpec, body: bytes) -> bytes:
        try:
            return result_of(method, body)
        except InvalidArgument as error:
            raise self._mismatch(method, f"the result is {error.message}") from None

    def _mismatch(self, method: MethodSpec, how: str) -> RemoteError:
        return UnreadableResult(
            f"{method.target} does not match the method of the app {self._app!r}: {how}",
            hint="copy the signature from that app",
        )

    def _error(self, method: MethodSpec, response: Response, body: bytes) -> Exception:
        problem = read_problem(body)
        if problem is None:
            return self._not_from_the_gateway(method, response.status)
        if self._errors.declares(problem.code):
            return failure_of(problem, self._errors, response.retry_after)
        if problem.code == "unauthorized":
            return self._token_refused(problem.detail, problem.outcome)
        has_no_route = problem.code == NotFound.code and problem.detail.startswith(NO_ROUTE)
        problem = explained(problem, self._app, method.target, self._errors)
        if has_no_route and method.service.endswith(RUNS_SUFFIX):
            name = method.service.removesuffix(RUNS_SUFFIX)
            return NoRoute(
                f"the app {self._app!r} does not export a workflow or task {name!r}",
                hint="check the URL and the name; that app must declare it with @export_workflow",
            )
        if has_no_route:
            return NoRoute(problem.detail, hint=problem.hint, outcome=problem.outcome)
        if problem.code == PermissionDenied.code:  # The call runs as this app, so no user is to blame.
            return TokenRefused(problem.detail, hint=problem.hint, outcome=problem.outcome)
        return failure_of(problem, self._errors, response.retry_after)

    def _token_refused(self, why: str, outcome: Outcome) -> TokenRefused:
        return TokenRefused(
            f"the app {self._app!r} rejected this app's credentials: {why}",
            hint=f"get a token from its team, and set {app_variable(self._app, 'token')} or pass token=",
            outcome=outcome,
        )

    def _not_from_the_gateway(self, method: MethodSpec, status: int) -> CoterieError:
        """Return the error for a response of a proxy or another server. The call may have had an effect."""
        location = self._transport().location
        message = (
            f"the call of {method.target} of the app {self._app!r} got the status {status} from {location}, "
            "but not from that app's gateway"
        )
        if status in _PROXY_DENIALS:
            return self._token_refused(f"a proxy responded with status {status}", Outcome.UNKNOWN)
        if status in _PROXY_TIMEOUTS:  # As an outage, a method that is too slow would be repeated forever.
            return DeadlineExceeded(message, hint="check the timeouts of the proxy")
        if status == HTTPStatus.REQUEST_ENTITY_TOO_LARGE:
            return TooLarge(message, hint="check the size limit of the proxy", outcome=Outcome.UNKNOWN)
        if status >= HTTPStatus.INTERNAL_SERVER_ERROR or status == HTTPStatus.TOO_MANY_REQUESTS:
            return Unavailable(message, hint="check the app and its load balancer")
        return Unavailable(
            message,
            hint="check the URL, including the path where the gateway is mounted; redirects are not followed",
        )


def explained(problem: ReceivedProblem, app: str, subject: str, errors: ErrorRegistry) -> ReceivedProblem:
    """Add the provider's name and the caller's remedy to a problem. A declared error stays as it is."""
    if errors.declares(problem.code):
        return problem
    detail = f"{subject} of the app {app!r} failed: {problem.detail}"
    remedy = None
    if problem.errors:
        remedy = "copy the signature from that app"
    elif problem.code == PermissionDenied.code:
        remedy = "that app must give this app a role that its rule allows"
    elif problem.code in {Parked.code, Unavailable.code} and not problem.hint:
        remedy = "that app's log and doctor have the details"
    elif problem.code == NotFound.code:
        remedy = "if that app lacks the method, check the URL, and the names of the class and the method"
    elif problem.code not in _OWN_CODES and error_of_code(problem.code) is CoterieError:
        detail += f". To catch this error, declare a class {problem.code} with @app.error"
    hint = "; ".join(filter(None, (problem.hint, remedy)))
    return replace(problem, detail=detail, hint=hint)
