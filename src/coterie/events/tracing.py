"""The spans of events, by OpenTelemetry's conventions for messaging.

A handler starts a trace of its own, with a link to the span that published the event. It may run days later,
many times, or for a batch of events, so the publisher is not its parent.
"""

from __future__ import annotations

from collections.abc import Sequence

from ..kernel.telemetry.spans import Attributes, Link
from ..kernel.telemetry.tracing import MAX_LINKS, Span, Tracer
from ..ports.context import CURRENT
from ..ports.log import Record, Stored
from .events import header, with_header

__all__ = ["processing", "producing", "with_context"]


def _attributes(operation: str, topic: str) -> Attributes:
    return {
        "messaging.system": "coterie",
        "messaging.operation.name": operation,
        "messaging.operation.type": operation,
        "messaging.destination.name": topic,
    }


def producing(operation: str, topic: str) -> Span | None:
    """Start the span of a publisher: `send`, or `create` for an event that a transaction will commit."""
    parent: Span | None = CURRENT.get().span
    if parent is None or not parent.live:
        return None
    return parent.child(f"{operation} {topic}", "producer", _attributes(operation, topic))


def with_context(span: Span, record: Record) -> Record:
    """Return a record with the headers of W3C Trace Context, unless the program has set them itself."""
    if not span.sampled or header(record, "traceparent"):
        return record
    record = with_header(record, "traceparent", span.context.traceparent)
    return with_header(record, "tracestate", span.state) if span.state else record


def processing(
    tracer: Tracer, group: str, topic: str, partition: int, events: Sequence[Stored], *, attempt: int
) -> Span | None:
    """Start the span of a handler if one of its events was sampled, or if this node samples it."""
    name = f"{group}/{topic}"
    links: tuple[Link, ...] = ()
    for event in events:
        if event.record.headers and (text := header(event.record, "traceparent")) and len(links) < MAX_LINKS:
            cause = tracer.extract(text)
            if cause and cause.sampled and (link := Link(cause.trace_id, cause.span_id)) not in links:
                links += (link,)
    # Even the app's own events are limited: one sampled request may publish a million.
    if not (links and tracer.follows(f"events {name}")) and not tracer.samples(name):
        return None
    attributes = {
        **_attributes("process", topic),
        "messaging.consumer.group.name": group,
        "messaging.destination.partition.id": str(partition),
        "coterie.offset": events[0].offset,
        "coterie.attempt": attempt,
    }
    if len(events) > 1:
        attributes["messaging.batch.message_count"] = len(events)
    return tracer.start(f"process {topic}", "consumer", attributes, None, links)
