"""The spans of events, by OpenTelemetry's conventions for messaging.

A handler starts a trace of its own, with a link to the span that published the event. It may run days later,
many times, or for a batch of events, so the publisher is not its parent.
"""

from __future__ import annotations

from collections.abc import Sequence

from ..kernel.telemetry.baggage import baggage_of, checked_baggage
from ..kernel.telemetry.spans import Attributes, Link
from ..kernel.telemetry.tracing import MAX_LINKS, Span, Tracer
from ..ports.context import CURRENT, Call
from ..ports.log import Record, Stored
from .events import header, with_header

__all__ = ["baggage_in", "processing", "producing", "with_baggage", "with_context"]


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


def with_baggage(call: Call, record: Record) -> Record:
    """Return a record with the baggage of its publisher, unless the program has set that header itself."""
    baggage = baggage_of(call)
    return with_header(record, "baggage", baggage) if baggage and not header(record, "baggage") else record


def baggage_in(events: Sequence[Stored]) -> str | None:
    """Return the baggage for a handler. A batch has one only if all its events have the same."""
    baggage = header(events[0].record, "baggage")
    if not baggage or any(header(each.record, "baggage") != baggage for each in events):
        return None
    return checked_baggage(baggage)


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
    span = tracer.start(f"process {topic}", "consumer", attributes, None, links)
    span.give_baggage(baggage_in(events))
    return span
