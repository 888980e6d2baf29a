"""Tracing through the app's own OpenTelemetry provider. Only a process that has set one imports this.

The provider samples, makes ids and exports. The node keeps all spans, the app's too, for `coterie trace`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, ClassVar
from urllib.parse import quote
from weakref import WeakKeyDictionary

from msgspec.structs import replace
from opentelemetry import context, trace
from opentelemetry.baggage import clear, get_all, set_baggage
from opentelemetry.sdk.resources import Resource
from opentelemetry.sdk.trace import ReadableSpan, SpanProcessor, TracerProvider
from opentelemetry.sdk.trace.id_generator import IdGenerator
from opentelemetry.sdk.trace.sampling import ALWAYS_ON, Sampler, SamplingResult

from ...ports.context import CURRENT
from ...version import __version__
from .baggage import checked_baggage, entries
from .spans import Attributes, Link, SpanData, SpanKind
from .tracing import RANDOM, Span, SpanContext, Tracer, cleaned

__all__ = ["LinkBased", "ProviderTracer", "SpanCopies", "has_provider"]

_SCOPE = "coterie"


def has_provider() -> bool:
    """Return whether the process has set a provider of the SDK, and has not disabled it."""
    provider = trace.get_tracer_provider()
    return isinstance(provider, TracerProvider) and not isinstance(
        provider.get_tracer(_SCOPE), trace.NoOpTracer
    )


class LinkBased(Sampler):
    """Samples the handler of an event if its publisher was sampled. `otherwise` decides all other cases."""

    def __init__(self, otherwise: Sampler) -> None:
        self._otherwise = otherwise

    def should_sample(  # noqa: PLR0917 - the SDK's signature
        self,
        parent_context: context.Context | None,
        trace_id: int,
        name: str,
        kind: trace.SpanKind | None = None,
        attributes: Any = None,
        links: Sequence[trace.Link] | None = None,
        trace_state: trace.TraceState | None = None,
    ) -> SamplingResult:
        """Decide about a span that is about to start."""
        linked = any(link.context.trace_flags.sampled for link in links or ())
        sampler = ALWAYS_ON if linked else self._otherwise
        return sampler.should_sample(parent_context, trace_id, name, kind, attributes, links, trace_state)

    def get_description(self) -> str:
        """Return the sampler's name for diagnostics."""
        return f"LinkBased{{{self._otherwise.get_description()}}}"


class _ProviderSpan(Span):
    """A span with a twin in the SDK."""

    __slots__ = ("_attributes", "_current", "_links", "_token", "_twin")

    def __init__(self, tracer: Tracer, data: SpanData, state: str | None, twin: trace.Span) -> None:
        super().__init__(tracer, data, state)
        self._twin = twin
        self._current = trace.set_span_in_context(twin)
        self._attributes, self._links = data.attributes, len(data.links)

    def child(self, name: str, kind: SpanKind, attributes: Attributes) -> Span | None:
        parent = self.tracer.ambient()  # The app may have started spans of its own below this one.
        if parent is None or not self.live:
            return None
        return self.tracer.start(name, kind, attributes, replace(parent, state=parent.state or self.state))

    def give_baggage(self, baggage: str | None) -> None:
        self._current = clear(self._current)  # A task may have inherited that of other work.
        for name, value in entries(baggage).items():
            self._current = set_baggage(name, value, self._current)

    def take_baggage(self, baggage: str | None) -> str | None:
        carried = entries(baggage)
        added = {name: str(value) for name, value in get_all().items() if carried.get(name) != str(value)}
        if not added:
            return baggage
        kept = [each for each in (baggage or "").split(",") if each.partition("=")[0].strip() not in added]
        members = [f"{name}={quote(value, safe='', errors='replace')}" for name, value in added.items()]
        return checked_baggage(",".join(members + kept))

    def activate(self) -> None:
        self._token = context.attach(self._current)

    def deactivate(self) -> None:
        self._current = context.get_current()  # A stream may yield within a span of the app.
        context.detach(self._token)

    def end(self, error: BaseException | None = None) -> None:
        super().end(error)
        data, twin = self.data, self._twin
        if data.attributes is not self._attributes:
            twin.set_attributes(data.attributes)
        for link in data.links[self._links :]:
            twin.add_link(_theirs(SpanContext(link.trace_id, link.span_id, True)))
        _end(twin, data)


class ProviderTracer(Tracer):
    """A `Tracer` whose spans are those of the global provider."""

    delegates: ClassVar[bool] = True

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        provider: Any = trace.get_tracer_provider()
        self.root: Span = _ProviderSpan(self, self.root.data, None, trace.INVALID_SPAN)
        self._tracer = provider.get_tracer(_SCOPE, __version__)
        if provider not in _COLLECTORS:  # The SDK cannot remove a processor, so nodes share one.
            provider.add_span_processor(_COLLECTORS.setdefault(provider, _Collector()))
        self._collector = _COLLECTORS[provider]
        self._collector.loops[self] = asyncio.get_running_loop()

    def samples(self, name: str) -> bool:
        return True

    def ambient(self) -> SpanContext | None:
        current = trace.get_current_span().get_span_context()
        return _ours(current) if current.is_valid else None

    def start(
        self,
        name: str,
        kind: SpanKind,
        attributes: Attributes,
        parent: Span | SpanContext | None = None,
        links: tuple[Link, ...] = (),
    ) -> Span:
        above = trace.get_current_span()
        if parent is None:
            above = trace.INVALID_SPAN
        elif above.get_span_context().span_id != int(parent.span_id, 16):
            above = trace.NonRecordingSpan(_theirs(parent))
        linked = [trace.Link(_theirs(SpanContext(each.trace_id, each.span_id, True))) for each in links]
        twin = self._tracer.start_span(
            name, trace.set_span_in_context(above), trace.SpanKind[kind.upper()], attributes, linked
        )
        new, parent_id = _ours(twin.get_span_context()), "" if parent is None else parent.span_id
        data = SpanData(
            new.trace_id, new.span_id, parent_id, name, kind, self.node, self.time(), attributes, links
        )
        # The SDK drops a `tracestate` with keys that only Level 2 of W3C Trace Context allows.
        started = _ProviderSpan(self, data, new.state or (parent.state if parent else None), twin)
        started.sampled, started.random = new.sampled, new.random if parent is None else parent.random
        return self._track(started)

    def close(self) -> None:
        self._collector.loops.pop(self, None)


class _Collector(SpanProcessor):
    """Copies the spans of the app's own instrumentation into the buffer of a node. Any thread may call it."""

    def __init__(self) -> None:
        self.loops: dict[Tracer, asyncio.AbstractEventLoop] = {}

    def on_end(self, span: ReadableSpan) -> None:
        loops, scope, call = self.loops.copy(), span.instrumentation_scope, CURRENT.get(None)
        if not loops or span.context is None or (scope is not None and scope.name == _SCOPE):
            return
        tracer = call.span.tracer if call and call.span and call.span.tracer in loops else next(iter(loops))
        ids, start_ns = _ours(span.context), span.start_time or 0
        error = "" if span.status.is_ok else span.status.description or "error"
        texts: Any = cleaned({"name": span.name, "kind": span.kind.name.lower(), "error": error})
        data = SpanData(
            ids.trace_id,
            ids.span_id,
            "" if span.parent is None else f"{span.parent.span_id:016x}",
            node=tracer.node,
            start=start_ns / 1e9,
            duration_s=((span.end_time or start_ns) - start_ns) / 1e9,
            attributes=cleaned(span.attributes or {}),
            **texts,
        )
        with suppress(RuntimeError):  # The loop has just closed.
            loops[tracer].call_soon_threadsafe(tracer.record, data)


_COLLECTORS: WeakKeyDictionary[TracerProvider, _Collector] = WeakKeyDictionary()


def _ours(theirs: trace.SpanContext) -> SpanContext:
    state = theirs.trace_state.to_header() if theirs.trace_state else None
    sampled, random = theirs.trace_flags.sampled, bool(theirs.trace_flags & RANDOM)
    return SpanContext(f"{theirs.trace_id:032x}", f"{theirs.span_id:016x}", sampled, state, random)


def _theirs(ours: Span | SpanContext, *, is_remote: bool = True) -> trace.SpanContext:
    state = trace.TraceState.from_header([ours.state]) if ours.state else None
    return trace.SpanContext(
        int(ours.trace_id, 16),
        int(ours.span_id, 16),
        is_remote,
        trace.TraceFlags(ours.sampled + RANDOM * ours.random),
        state,
    )


class SpanCopies(SpanProcessor, IdGenerator):
    """Makes spans that the SDK's exporters take. Only a provider may, so it has one that repeats our ids."""

    def __init__(self, resource: Resource) -> None:
        provider = TracerProvider(ALWAYS_ON, resource, shutdown_on_exit=False, id_generator=self)
        provider.add_span_processor(self)
        self._tracer = provider.get_tracer(_SCOPE, __version__)
        self._original: SpanData
        self._copy: ReadableSpan

    def of(self, data: SpanData, state: str | None) -> ReadableSpan:
        """Return a copy of a span that has ended."""
        self._original, start_ns, above = data, int(data.start * 1e9), trace.INVALID_SPAN
        if data.parent_id:
            parent = SpanContext(data.trace_id, data.parent_id, True, state)
            above = trace.NonRecordingSpan(_theirs(parent, is_remote=data.kind == "server"))
        links = [trace.Link(_theirs(SpanContext(each.trace_id, each.span_id, True))) for each in data.links]
        within, kind = trace.set_span_in_context(above), trace.SpanKind[data.kind.upper()]
        span = self._tracer.start_span(data.name, within, kind, data.attributes, links, start_ns)
        _end(span, data, start_ns + int(data.duration_s * 1e9))
        return self._copy

    def generate_trace_id(self) -> int:
        return int(self._original.trace_id, 16)

    def generate_span_id(self) -> int:
        return int(self._original.span_id, 16)

    def on_end(self, span: ReadableSpan) -> None:
        self._copy = span


def _end(span: trace.Span, data: SpanData, end_ns: int | None = None) -> None:
    """End a span of the SDK, with the events and the error of ours."""
    for event in data.events:
        span.add_event(event.name, event.attributes, int(event.time * 1e9))
    if data.error:
        span.set_status(trace.StatusCode.ERROR, data.error)
    span.end(end_ns)
