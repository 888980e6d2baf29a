"""The request id and the span of an HTTP request."""

import re

from coterie._core.ports import Entropy
from coterie._core.ports.context import Metadata, context_of
from coterie._core.telemetry.tracing import Span, carrier_in, child_span, resumed_span, trace_ids

from .exchange import Exchange

_REQUEST_ID = re.compile(rb"[\w.:=+/@-]{1,128}")


def start_span(exchange: Exchange, entropy: Entropy, *, mounted: bool) -> Span:
    """Start the span of an authorized request, and set `exchange.metadata`.

    The request id is the client's own `X-Request-Id` if that is well-formed, and a new one otherwise.
    """
    given = exchange.headers.get(b"x-request-id")
    request_id = given.decode() if given and _REQUEST_ID.fullmatch(given) else entropy.identifier()
    route = exchange.root + exchange.path
    name = f"{exchange.method} {route}"
    attributes = {
        "http.request.method": exchange.method,
        "http.route": route,
        "url.path": route,
        "url.scheme": exchange.scope.get("scheme", "http"),
        "coterie.request_id": request_id,
    }
    if mounted and trace_ids().trace_id:  # The instrumentation of the web framework has read the headers.
        span = child_span(name, "internal", attributes)
    else:
        headers = ((key.decode("latin-1"), text.decode("latin-1")) for key, text in exchange.scope["headers"])
        span = resumed_span(carrier_in(headers), name, "server", attributes)
    exchange.metadata = Metadata(context_of(span.carrier, exchange.principal, request_id))
    exchange.extra.append((b"x-request-id", request_id.encode()))
    return span


def end_span(span: Span, status: int) -> None:
    """End the span of a request. `status` is 0 if the client disconnected before any response."""
    if status:
        span.set({"http.response.status_code": status})
    if status >= 500:
        span.fail(str(status))
    span.end()
