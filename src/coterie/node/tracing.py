"""`TracingBlock`: gives a node its tracer, exports its spans, and answers `coterie trace`."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any, ClassVar

from ..gateway.admin.facts import TRACE_HANDLERS, TRACE_SEARCH, TRACE_SPANS, TRACE_SUMMARIES
from ..kernel import Block, Runtime
from ..kernel.telemetry import Family, counter, gauge, otlp
from ..kernel.telemetry.spans import SpanBuffer
from ..kernel.telemetry.tracing import Tracer
from ..ports.threads import aside
from ..ports.usage import Usage

__all__ = ["TracingBlock"]

_FLUSH_S = 3.0
"""How long a node that stops waits for the collector."""


class TracingBlock(Block):
    """Opens before the blocks that start spans, and closes after them."""

    name: ClassVar[str] = "tracing"

    def __init__(self, runtime: Runtime) -> None:
        super().__init__(runtime)
        config, store = runtime.config, runtime.ports.store
        self.tracer: Tracer = _tracer_class()(
            runtime.name,
            runtime.ports.clock,
            runtime.id,
            ratio=otlp.sampling_ratio() if config.trace_sample is None else config.trace_sample,
            slow_s=config.trace_slow_s,
            incoming_per_s=config.trace_incoming_per_s,
        )
        self.tracer.database = {
            "db.system.name": getattr(store, "db_system", None) or store.guarantees.engine
        }
        self.export: otlp.SpanExport | None = None
        runtime.operations.tracer, runtime.call.span = self.tracer, self.tracer.root
        runtime.bindings[Tracer] = self.tracer

    async def open(self) -> None:
        runtime, tracer = self.runtime, self.tracer
        if not tracer.delegates and otlp.wanted("TRACES"):
            self.export = otlp.SpanExport(runtime.app.name, runtime.name, tracer.dropped)
            tracer.export = self.export.add
        TRACE_SEARCH.answer(runtime, partial(self._read, SpanBuffer.search))
        TRACE_SUMMARIES.answer(runtime, partial(self._read, SpanBuffer.summaries))
        TRACE_SPANS.answer(runtime, partial(self._read, SpanBuffer.spans))
        TRACE_HANDLERS.answer(runtime, partial(self._read, SpanBuffer.handler_errors))

    def _read(self, read: Callable[[SpanBuffer, Any], list[Any]], question: object) -> list[Any]:
        return read(self.tracer.buffer, question) + read(self.tracer.in_progress(), question)

    async def close(self) -> None:
        self.tracer.close()
        if self.export is not None and self.tracer.export is not None:
            self.tracer.export = None
            await aside(self.export.close, _FLUSH_S)

    def queues(self) -> Iterable[Usage]:
        if self.export is not None:
            yield Usage("span_export", "", len(self.export.queue), self.export.capacity)

    def collect(self) -> Iterable[Family]:
        tracer = self.tracer
        yield counter("coterie_spans_recorded_total", "Spans of sampled traces.", tracer.recorded)
        yield tracer.dropped.family()
        yield tracer.refused.family()
        yield gauge("coterie_span_buffer_bytes", "Memory that the kept spans take.", tracer.buffer.size_bytes)
        if self.export is not None:
            yield counter(
                "coterie_spans_exported_total", "Spans that the collector took.", self.export.exported
            )


def _tracer_class() -> type[Tracer]:
    if "opentelemetry.sdk.trace" in sys.modules:
        from ..kernel.telemetry.otel import ProviderTracer, has_provider

        if has_provider():
            return ProviderTracer
    return Tracer
