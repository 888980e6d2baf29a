"""Sends batches of spans with the SDK's OTLP exporter. Only the thread that exports imports this.

The SDK's encoder costs several times as much as a whole remote call. So this fills the protocol's messages
itself, and hands the bytes to the exporter's HTTP client. That client is private: if a release of the SDK
changes it, spans take the slow, public way.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from functools import lru_cache
from typing import Any

from opentelemetry.exporter.otlp.proto.common.trace_encoder import encode_spans
from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
from opentelemetry.sdk.resources import Resource
from opentelemetry.sdk.trace.export import SpanExportResult

from .otel import readable
from .spans import SpanData, SpanKind

__all__ = ["SpanSender"]


class SpanSender:
    """Sends the spans of the node that `resource` describes. Each comes with its `tracestate`."""

    def __init__(self, resource: Resource) -> None:
        self._resource = resource
        self._exporter: Any = OTLPSpanExporter()
        self._template = lru_cache(1024)(self._make_template)

    def send(self, batch: Sequence[tuple[SpanData, str | None]]) -> bool:
        """Return whether the collector took the batch. Blocks while the exporter retries."""
        try:
            return bool(self._exporter._client.export(self.encode(batch).SerializeToString()).success)  # noqa: SLF001
        except ValueError:  # An id or a text cannot be encoded.
            return False
        except (AttributeError, TypeError):
            spans = [readable(span, state, self._resource) for span, state in batch]
            return self._exporter.export(spans) is SpanExportResult.SUCCESS

    def encode(self, batch: Sequence[tuple[SpanData, str | None]]) -> Any:
        """Return the request for a batch. Plain calls, reads and commits are copied from a template."""
        plain, others = [], [batch[0]]
        for each in batch[1:]:
            span = each[0]
            repeats = "rpc.method" in span.attributes or span.kind == "client"
            if repeats and not (span.links or span.events or span.error):
                plain.append(each)
            else:
                others.append(each)
        request: Any = encode_spans([readable(*each, self._resource) for each in others])
        messages, unhex = request.resource_spans[0].scope_spans[0].spans, bytes.fromhex
        for span, state in plain:
            message = messages.add()
            message.MergeFromString(
                self._template(span.name, span.kind, bool(span.parent_id), tuple(span.attributes.items()))
            )
            message.trace_id, message.span_id = unhex(span.trace_id), unhex(span.span_id)
            message.parent_span_id = unhex(span.parent_id)
            message.start_time_unix_nano = start_ns = int(span.start * 1e9)
            message.end_time_unix_nano = start_ns + int(span.duration_s * 1e9)
            if state:
                message.trace_state = state
        return request

    def _make_template(
        self, name: str, kind: SpanKind, has_parent: bool, attributes: Iterable[tuple[str, Any]]
    ) -> bytes:
        span = SpanData("1", "1", "1" * has_parent, name, kind, "", 0.0, dict(attributes))
        request = encode_spans([readable(span, None, self._resource)])
        return bytes(request.resource_spans[0].scope_spans[0].spans[0].SerializeToString())

    def close(self) -> None:
        """Close the connections."""
        self._exporter.shutdown()
