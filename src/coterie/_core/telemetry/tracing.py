"""Spans and trace context, through the public API of OpenTelemetry.

Coterie records and exports nothing itself. If the application has set a `TracerProvider`, Coterie's spans go
to it, and nest with the spans of the application's own instrumentation. Otherwise OpenTelemetry is not even
imported.

Between processes and in stored data, the context travels as a `Carrier`: the headers that the application's
propagator writes. A process without a provider passes on the carrier that it received.
"""

import re
import sys
from collections.abc import Generator, Iterable, Mapping
from contextlib import contextmanager
from typing import Literal, NamedTuple, Self

lazy from opentelemetry import context, propagate, trace
lazy from opentelemetry.context import Context

from ..ports.context import CURRENT, Carrier, Metadata, trace_in
from ..version import __version__

type Attributes = Mapping[str, str | int]
Kind = Literal["internal", "client", "server", "producer", "consumer"]

_W3C_HEADERS = frozenset({"traceparent", "tracestate", "baggage"})
_MAX_HEADER = 8192
"""The maximum length of a header that is propagated. W3C Baggage requires this many characters."""
_TRACEPARENT = re.compile(r"00-([0-9a-f]{32})-([0-9a-f]{16})-[0-9a-f]{2}")


def is_tracing() -> bool:
    """Return whether the application has set a `TracerProvider`, which it may do at any time."""
    if "opentelemetry.trace" not in sys.modules:
        return False

    return not isinstance(trace.get_tracer_provider(), (trace.ProxyTracerProvider, trace.NoOpTracerProvider))


def trace_header_names() -> frozenset[str]:
    """Return the names of the headers that may hold a trace context, in lower case."""
    if not is_tracing():
        return _W3C_HEADERS
    return _W3C_HEADERS | {name.lower() for name in propagate.get_global_textmap().fields}


def flush_spans() -> None:
    """Export the spans that the application's provider still holds. Blocks while its exporter does."""
    if is_tracing():
        # Only the providers of the SDK have this method. It is not part of the API.
        getattr(trace.get_tracer_provider(), "force_flush", lambda: None)()


def carrier_in(headers: Iterable[tuple[str, str]]) -> Carrier | None:
    """Return the trace context in the headers of a request or an event, or None if they have none.

    Names match in any case. The headers are untrusted, so those that are oversized or not printable ASCII are
    left out.
    """
    names = trace_header_names()
    found: dict[str, str] = {}
    for spelled, value in headers:
        name = spelled.lower()
        if name in names:
            found[name] = f"{found[name]},{value}" if name in found else value
    return {
        name: value
        for name, value in found.items()
        if len(value) <= _MAX_HEADER and value.isascii() and value.isprintable()
    } or None


def forwarded_metadata() -> Metadata:
    """Return the metadata that work on another node inherits: the trace, the principal and the request id."""
    here = CURRENT.get(None)
    given = (here and here.metadata) or Metadata()
    return Metadata(given.context).with_trace(current_carrier())


def current_carrier() -> Carrier | None:
    """Return the trace context of the running code, to send or store with the work that it causes."""
    if is_tracing():
        return _injected(None)
    call = CURRENT.get(None)
    return trace_in(call.metadata.context) if call and call.metadata else None


def _injected(context: Context | None) -> Carrier | None:
    carrier: dict[str, str] = {}
    propagate.inject(carrier, context)
    return carrier or None


class TraceIds(NamedTuple):
    """The hexadecimal ids that tie a log line to a trace. Both are empty outside of any trace."""

    trace_id: str = ""
    span_id: str = ""


def trace_ids() -> TraceIds:
    """Return the ids of the current span.

    A failure is often logged just after its span has ended. The ids then come from the current call.
    """
    if is_tracing() and (span := trace.get_current_span().get_span_context()).is_valid:
        return TraceIds(f"{span.trace_id:032x}", f"{span.span_id:016x}")
    call = CURRENT.get(None)
    return ids_in(call.metadata.context if call and call.metadata else None)


def ids_in(carrier: Carrier | None) -> TraceIds:
    """Return the ids of the span that a stored or received context continues."""
    found = _TRACEPARENT.fullmatch(carrier.get("traceparent", "")) if carrier else None
    return TraceIds(*found.groups()) if found else TraceIds()


class Span:
    """An operation in a trace. This base class records nothing: it is used if there is no provider.

    A `with` block makes the span the current one, ends it, and marks it as failed if an exception leaves.
    """

    __slots__ = ("carrier",)

    def __init__(self, carrier: Carrier | None) -> None:
        self.carrier: Carrier | None = carrier
        """The trace context with which other work can continue the trace as a child of this span."""

    def set(self, attributes: Attributes) -> None:
        """Add attributes."""

    def fail(self, error_type: str) -> None:
        """Mark the span as failed. No error message is recorded, since it may contain application data."""

    def end(self, error: BaseException | None = None) -> None:
        """End the span, for a caller that does not use it in a `with` block."""

    @contextmanager
    def current(self) -> Generator[None]:
        """Make this the current span inside a `with` block, without ending it."""
        yield

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None: ...


class _RecordedSpan(Span):
    __slots__ = ("_context", "_expected", "_span", "_token")

    def __init__(
        self,
        name: str,
        kind: Kind,
        attributes: Attributes,
        *,
        parent: Context | None,
        links: Iterable[Carrier],
        expected: tuple[type[Exception], ...],
    ) -> None:
        linked = (trace.get_current_span(_extracted(each)).get_span_context() for each in links)
        by_id = {each.span_id: trace.Link(each) for each in linked if each.is_valid}
        tracer = trace.get_tracer("coterie", __version__)
        self._span = tracer.start_span(
            name, parent, trace.SpanKind[kind.upper()], attributes, [*by_id.values()]
        )
        self._context = trace.set_span_in_context(self._span, parent)
        self._expected = expected
        super().__init__(_injected(self._context))

    def set(self, attributes: Attributes) -> None:
        self._span.set_attributes(attributes)

    def fail(self, error_type: str) -> None:
        self._span.set_attribute("error.type", error_type)
        self._span.set_status(trace.StatusCode.ERROR)

    def end(self, error: BaseException | None = None) -> None:
        if isinstance(error, Exception) and not isinstance(error, self._expected):
            self.fail(type(error).__name__)
        self._span.end()

    @contextmanager
    def current(self) -> Generator[None]:
        token = context.attach(self._context)
        try:
            yield
        finally:
            self._context = context.get_current()  # A stream may yield inside one of the application's spans.
            context.detach(token)

    def __enter__(self) -> Self:
        self._token = context.attach(self._context)
        return self

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        context.detach(self._token)
        self.end(error)


def _extracted(carrier: Carrier | None) -> Context:
    """Return the context that a carrier describes, inheriting nothing from the current context."""
    # A propagator asks for each header in its own spelling, such as `X-Amzn-Trace-Id`.
    spellings = {name.lower(): name for name in propagate.get_global_textmap().fields}
    headers = {spellings.get(name.lower(), name): value for name, value in (trace_in(carrier) or {}).items()}
    return propagate.extract(headers, context.Context())


@contextmanager
def resumed(carrier: Carrier | None) -> Generator[None]:
    """Run a `with` block in the trace context that `carrier` describes, without starting a span."""
    if not is_tracing():
        yield
        return

    token = context.attach(_extracted(carrier))
    try:
        yield
    finally:
        context.detach(token)


def child_span(name: str, kind: Kind, attributes: Attributes) -> Span:
    """Start a child of the current span, or a new trace if there is no current span."""
    if not is_tracing():
        return Span(current_carrier())
    return _RecordedSpan(name, kind, attributes, parent=None, links=(), expected=())


def resumed_span(
    parent: Carrier | None,
    name: str,
    kind: Kind,
    attributes: Attributes,
    *,
    links: Iterable[Carrier] = (),
    expected: tuple[type[Exception], ...] = (),
) -> Span:
    """Start a child of the span that `parent` describes, or a new trace if `parent` is None.

    The current span is ignored, because the task that does the work may have inherited it from unrelated
    work. The `expected` exceptions are used only for control flow, and do not mark the span as failed.
    """
    if not is_tracing():
        return Span(trace_in(parent))
    return _RecordedSpan(name, kind, attributes, parent=_extracted(parent), links=links, expected=expected)
