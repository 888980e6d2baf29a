"""The spans of calls, by OpenTelemetry's conventions for RPC."""

from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import aclosing

from msgspec.structs import replace

from coterie._core.ports.context import CURRENT, Call, Metadata
from coterie._core.telemetry.tracing import Attributes, Span, child_span, resumed_span

from ..outcomes import Redirect
from ..spec import MethodSpec


def _attributes(method: MethodSpec) -> Attributes:
    return {"rpc.system.name": "coterie", "rpc.method": _name(method)}


def _name(method: MethodSpec) -> str:
    return f"{method.service}/{method.name}"


def _client_span(method: MethodSpec, here: Call, *, local: bool) -> tuple[Span, Call]:
    """Start a call's client span. Return the span, and a call context that propagates it."""
    span = child_span(_name(method), "internal" if local else "client", _attributes(method))
    return span, replace(here, metadata=(here.metadata or Metadata()).with_trace(span.carrier))


async def traced_call[T](
    call: Callable[[Call], Awaitable[T]], method: MethodSpec, here: Call, *, local: bool
) -> T:
    """Make a call within a span."""
    span, inner = _client_span(method, here, local=local)
    with CURRENT.set(inner), span:
        return await call(inner)


def traced_stream[T](
    stream: Callable[[Call], AsyncGenerator[T]], method: MethodSpec, here: Call, *, local: bool
) -> AsyncGenerator[T]:
    """Call a streaming method within a span."""
    span, inner = _client_span(method, here, local=local)
    return traced_items(stream(inner), span)


def server_span(method: MethodSpec, here: Call) -> Span:
    """Start the span of a call that has come over the wire."""
    sent = here.metadata or Metadata()
    attributes = _attributes(method)
    if sent.retry:
        attributes = {**attributes, "coterie.attempt": sent.retry + 1}
    return resumed_span(sent.context, _name(method), "server", attributes, expected=(Redirect,))


async def traced_answer[T](answer: Callable[[], Awaitable[T]], method: MethodSpec, here: Call) -> T:
    """Answer a call that has come over the wire, within a span."""
    with server_span(method, here):
        return await answer()


async def traced_items[T](items: AsyncGenerator[T], span: Span) -> AsyncGenerator[T]:
    """Yield a stream's items within `span`, which is the current span only while an item is produced."""
    failure = None
    try:
        async with aclosing(items):
            while True:
                with span.current():
                    try:
                        item = await anext(items)
                    except StopAsyncIteration:
                        return
                yield item
    except BaseException as error:
        failure = error
        raise
    finally:
        span.end(failure)
