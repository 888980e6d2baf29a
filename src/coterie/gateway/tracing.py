"""The trace context, the request id and the span of an HTTP request."""

from __future__ import annotations

import re

from msgspec.structs import replace

from ..kernel.telemetry.baggage import checked_baggage
from ..kernel.telemetry.tracing import Span, SpanContext, Tracer
from ..ports.context import Metadata
from .exchange import Exchange

__all__ = ["end_span", "start_span"]

_REQUEST_ID = re.compile(rb"[\w.:=+/@-]{1,128}")


def start_span(tracer: Tracer | None, exchange: Exchange, *, mounted: bool) -> None:
    """Set `exchange.metadata`, and `exchange.span` if the request is sampled.

    Call it once the request is authorized and its path is known, so that strangers cannot fill the buffer. A
    malformed context or request id is ignored, as W3C Trace Context demands.
    """
    given = exchange.headers.get(b"x-request-id")
    request_id = given.decode() if given and _REQUEST_ID.fullmatch(given) else None
    context = None
    if b"traceparent" in exchange.headers:
        parse = SpanContext.parse if tracer is None else tracer.extract
        context = parse(_joined(exchange, b"traceparent"), _joined(exchange, b"tracestate"))
    if tracer is not None:
        # The instrumentation of the framework around a mounted gateway has made the span already.
        context = (mounted and tracer.ambient()) or _sample(tracer, exchange, context, request_id)
        if context.sampled:
            exchange.extra.append((b"server-timing", b'traceparent;desc="%s"' % context.traceparent.encode()))
    baggage = checked_baggage(_joined(exchange, b"baggage")) if b"baggage" in exchange.headers else None
    if context is not None:
        exchange.metadata = Metadata(
            context.traceparent, tracestate=context.state, request_id=request_id, baggage=baggage
        )
        request_id = request_id or context.trace_id
    elif request_id or baggage:
        exchange.metadata = Metadata(request_id=request_id, baggage=baggage)
    if request_id:
        exchange.extra.append((b"x-request-id", request_id.encode()))


def _joined(exchange: Exchange, name: bytes) -> str:
    """Return all values of a header. That is right for lists, and spoils a repeated `traceparent`."""
    return b",".join(value for each, value in exchange.scope["headers"] if each == name).decode("latin-1")


def _sample(
    tracer: Tracer, exchange: Exchange, parent: SpanContext | None, request_id: str | None
) -> SpanContext:
    if parent is None:
        if not tracer.samples(exchange.path):
            return tracer.unsampled()
    elif not (parent.sampled and tracer.follows("HTTP clients")):
        parent = replace(parent, sampled=False)
        if not tracer.delegates:
            return parent
    route = exchange.root + exchange.path
    attributes = {
        "http.request.method": exchange.method,
        "http.route": route,
        "url.path": route,
        "url.scheme": exchange.scope.get("scheme", "http"),
    }
    if request_id:
        attributes["coterie.request_id"] = request_id
    exchange.span = tracer.start(f"{exchange.method} {route}", "server", attributes, parent)
    return exchange.span.context


def end_span(span: Span, status: int) -> None:
    """End the span of a request. `status` is 0 if the client has left without an answer."""
    span.set({"http.response.status_code": status} if status else {"coterie.cancelled": True})
    if status >= 500:
        span.fail(str(status))
    span.end()
