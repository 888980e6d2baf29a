"""Calls external gRPC services under a policy, and propagates the caller's deadline and trace context."""

import asyncio
from collections.abc import Awaitable, Callable, Collection, Sequence
from typing import Any

from coterie._core.ports.context import CURRENT
from coterie._core.telemetry.tracing import current_carrier
from coterie.errors import CoterieError, DeadlineExceeded, Outcome, Overloaded, Unavailable
from coterie.services.resilience import Guard, Policy

try:
    import grpc
    from grpc import StatusCode, aio
except ModuleNotFoundError as _error:
    raise ModuleNotFoundError(f"{_error}: pip install 'coterie[grpc]'", name=_error.name) from _error

__all__ = ["channel"]

_Continuation = Callable[[aio.ClientCallDetails, object], Awaitable[object]]
_FAULTS = {StatusCode.UNKNOWN, StatusCode.INTERNAL, StatusCode.DATA_LOSS}


def channel(
    address: str,
    credentials: grpc.ChannelCredentials | None = None,
    *,
    policy: Policy | None = None,
    idempotent: Collection[str] = (),
    options: Sequence[tuple[str, object]] = (),
) -> aio.Channel:
    """Return a channel for generated stubs. Create it on the event loop, and close it when you are done.

    Unary calls run under `policy`. A call whose path is in `idempotent`, such as `/prices.Prices/Get`, is
    retried even if it may have taken effect. Calls raise `Unavailable` and `DeadlineExceeded` for the status
    codes of those names, `Overloaded` if the server asks for a later retry, and `AioRpcError` otherwise.
    Streaming calls get only the deadline and the trace context. Without `credentials` there is no TLS.
    """
    guarded = _Guarded(Guard(policy, name=address), frozenset(idempotent))
    interceptors = [guarded, _ServerStream(), _ClientStream(), _BothStreams()]
    options = [*options, ("grpc.enable_retries", 0)]  # The policy retries, so gRPC must not.
    if credentials is None:
        return aio.insecure_channel(address, options, interceptors=interceptors)
    return aio.secure_channel(address, credentials, options, interceptors=interceptors)


class _Guarded(aio.UnaryUnaryClientInterceptor):  # type: ignore[misc]
    def __init__(self, guard: Guard, idempotent: frozenset[str]) -> None:
        self._guard = guard
        self._idempotent = idempotent

    async def intercept_unary_unary(
        self, continuation: _Continuation, details: aio.ClientCallDetails, request: object
    ) -> aio.UnaryUnaryCall:
        path = details.method.decode()
        time = asyncio.get_running_loop().time
        until = None if details.timeout is None else time() + details.timeout

        async def attempt() -> aio.UnaryUnaryCall:
            left_s = None if until is None else until - time()  # The stub's timeout covers all attempts.
            call = await _call_with_context(None, continuation, details._replace(timeout=left_s), request)
            try:
                await call
            except aio.AioRpcError as error:
                translated = _translated(path, error)
                if translated is not None:
                    raise translated from error
                if error.code() in _FAULTS:  # Other codes must not open the circuit breaker.
                    raise
            return call

        return await self._guard.run(attempt, idempotent=path in self._idempotent)


async def _call_with_context(
    _: object, continuation: _Continuation, details: aio.ClientCallDetails, request: object
) -> Any:
    """Start a call with the current deadline and trace context."""
    here = CURRENT.get(None)
    if here is not None:
        metadata = aio.Metadata(*(details.metadata or ()))
        for spelled, value in (current_carrier() or {}).items():
            name = spelled.lower()  # gRPC forbids capitals.
            if name not in metadata:
                metadata.add(name, value)
        left_s = None if here.deadline is None else here.deadline - asyncio.get_running_loop().time()
        timeout_s = min((each for each in (details.timeout, left_s) if each is not None), default=None)
        details = details._replace(timeout=timeout_s, metadata=metadata)
    return await continuation(details, request)


# grpcio applies each interceptor to only one kind of call.
class _ServerStream(aio.UnaryStreamClientInterceptor):  # type: ignore[misc]
    intercept_unary_stream = _call_with_context


class _ClientStream(aio.StreamUnaryClientInterceptor):  # type: ignore[misc]
    intercept_stream_unary = _call_with_context


class _BothStreams(aio.StreamStreamClientInterceptor):  # type: ignore[misc]
    intercept_stream_stream = _call_with_context


def _translated(path: str, error: aio.AioRpcError) -> CoterieError | None:
    """Return the Coterie error for a gRPC outage, overload or timeout, and None for other errors.

    The outcome is unknown unless the server is a Coterie node and reports that the call had no effect.
    """
    trailers = error.trailing_metadata() or aio.Metadata()
    had_no_effect = trailers.get("coterie-outcome") == Outcome.NOT_APPLIED.value
    outcome = Outcome.NOT_APPLIED if had_no_effect else Outcome.UNKNOWN
    message = f"{path}: {error.details()}"
    after = str(trailers.get("retry-after", ""))
    after_s = float(after) if after.isdecimal() else None
    if error.code() is StatusCode.UNAVAILABLE:
        return Unavailable(message, outcome=outcome, retry_after_s=after_s)
    if error.code() is StatusCode.RESOURCE_EXHAUSTED and after_s is not None:
        return Overloaded(message, outcome=outcome, retry_after_s=after_s)
    if error.code() is StatusCode.DEADLINE_EXCEEDED:
        return DeadlineExceeded(message, outcome=outcome)
    return None
