"""The spans of calls, by OpenTelemetry's conventions for RPC."""

from __future__ import annotations

import math
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine
from contextlib import aclosing
from functools import cache, partial
from typing import Any

from msgspec.structs import replace

from ...kernel.telemetry.spans import Attributes, SpanKind
from ...kernel.telemetry.tracing import UNTRACED, Span, Tracer, describe, outgoing
from ...ports.context import CURRENT, Call, Metadata
from .outcomes import Redirect
from .registry import ErrorRegistry
from .spec import MethodSpec

__all__ = ["ServerSpans", "calling", "span_name", "traced_call", "traced_items"]


def span_name(method: MethodSpec) -> str:
    """Return what the spans of a method are called: `Shop/buy`."""
    return f"{method.service}/{method.name}"


@cache
def _attributes(name: str) -> Attributes:
    return {"rpc.system.name": "coterie", "rpc.method": name}


def calling(method: MethodSpec, here: Call, *, local: bool) -> Call:
    """Start the caller's span, and return `here` with it. A call within the process has only this span."""
    parent: Span = here.span
    name = span_name(method)
    kind: SpanKind = "internal" if local else "client"
    if parent.trace_id:
        span = parent.child(name, kind, _attributes(name))
    else:
        span = parent.tracer.start(name, kind, _attributes(name), parent.tracer.ambient())
    return replace(here, metadata=outgoing(here.metadata, parent, span), span=span)


async def traced_call(
    call: Callable[[Call], Awaitable[Any]], method: MethodSpec, here: Call, *, local: bool
) -> Any:
    """Make a call within a span."""
    inner = calling(method, here, local=local)
    token = CURRENT.set(inner)
    try:
        with inner.span or UNTRACED:
            return await call(inner)
    finally:
        CURRENT.reset(token)


class ServerSpans:
    """Makes the spans of the calls that a node answers. Without a tracer, it makes none."""

    def __init__(self, tracer: Tracer | None, errors: ErrorRegistry) -> None:
        self.slow_s: float = math.inf if tracer is None else tracer.slow_s
        self.always: bool = tracer is not None and tracer.delegates
        self._tracer = tracer
        self._errors = errors

    def wanted(self, here: Call) -> bool:
        """Return whether a call may be sampled. This is quick: it does not parse the context."""
        parent = here.metadata and here.metadata.traceparent
        return bool(self.always or (parent and parent[-1] not in "02"))

    def serve(
        self,
        run: Callable[[], Coroutine[Any, Any, Any]],
        method: MethodSpec,
        here: Call,
        kind: SpanKind = "server",
    ) -> Coroutine[Any, Any, Any]:
        """Answer a call, within a span if its caller has sampled it."""
        return self._serve(run, method, here, kind) if self.wanted(here) else run()

    async def _serve(
        self, run: Callable[[], Awaitable[Any]], method: MethodSpec, here: Call, kind: SpanKind
    ) -> Any:
        with self._start(method, here, kind) or UNTRACED:
            return await run()

    def stream(
        self, items: AsyncGenerator[Any, None], method: MethodSpec, here: Call, kind: SpanKind = "server"
    ) -> AsyncGenerator[Any, None]:
        """Answer a streaming call, within a span if its caller has sampled it."""
        return traced_items(items, partial(self._start, method, here, kind)) if self.wanted(here) else items

    def _start(self, method: MethodSpec, here: Call, kind: SpanKind) -> Span | None:
        if self._tracer is None:
            return None
        name, metadata = span_name(method), here.metadata or Metadata()
        span = here.span = self._tracer.resume(name, kind, _attributes(name), metadata)
        if span is not None:
            span.expected = (Redirect,)
            if metadata.retry:
                span.set({"coterie.attempt": metadata.retry + 1})
        return span

    def failure(self, error: Exception) -> str:
        """Describe an error for `notable`. A declared error is an answer, so it gives an empty string."""
        return "" if self._tracer is None or self._errors.find(error) else describe(error)

    def notable(self, method: MethodSpec, here: Call, duration_s: float, failure: str) -> None:
        """Make sure that a call which failed or was slow can be found, whether it was sampled or not."""
        if here.span is not None and here.span.sampled:
            if failure:  # The span itself sees a missed deadline only as a cancellation.
                here.span.fail(failure)
        elif self._tracer is not None:
            self._tracer.keep_unsampled(span_name(method), here, duration_s, failure)


async def traced_items(
    items: AsyncGenerator[Any, None], start: Callable[[], Span | None]
) -> AsyncGenerator[Any, None]:
    """Yield `items` within one span. It is active only while an item is made, not while the reader has it."""
    span, failure = start(), None
    try:
        async with aclosing(items):
            while True:
                if span is not None:
                    span.activate()
                try:
                    item = await anext(items)
                except StopAsyncIteration:
                    return
                finally:
                    if span is not None:
                        span.deactivate()
                yield item
    except BaseException as error:
        failure = error
        raise
    finally:
        if span is not None:
            span.end(failure)
