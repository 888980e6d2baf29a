"""The spans of events, by OpenTelemetry's conventions for messaging.

An event carries the trace context of its publisher in its headers, and its handler continues that trace. A
handler of several events at once starts a new trace, with a link to each publisher.
"""

from collections.abc import Sequence

from coterie._core.ports.log import Record, Stored
from coterie._core.telemetry.tracing import Attributes, Span, carrier_in, child_span, is_tracing, resumed_span

from .events import with_header


def _attributes(operation: str, topic: str) -> Attributes:
    return {
        "messaging.system": "coterie",
        "messaging.operation.name": operation,
        "messaging.operation.type": operation,
        "messaging.destination.name": topic,
    }


def producing(operation: str, topic: str) -> Span:
    """Start the span of a publisher: `send`, or `create` for an event that a transaction will commit."""
    return child_span(f"{operation} {topic}", "producer", _attributes(operation, topic))


def with_context(span: Span, record: Record) -> Record:
    """Return a record with the trace context of `span`, except for headers that the program has set."""
    own = {name.lower() for name, text in record.headers if text}
    for name, value in (span.carrier or {}).items():
        if name.lower() not in own:
            record = with_header(record, name, value)
    return record


def processing(
    group: str,
    topic: str,
    partition: int,
    events: Sequence[Stored],
    *,
    attempt: int,
    expected: tuple[type[Exception], ...] = (),
) -> Span:
    """Start the span for one call of a handler."""
    if not (is_tracing() or events[0].record.headers):  # Most events take this path, so it builds nothing.
        return Span(None)
    attributes = {
        **_attributes("process", topic),
        "messaging.consumer.group.name": group,
        "messaging.destination.partition.id": str(partition),
        "coterie.offset": events[0].offset,
        "coterie.attempt": attempt,
    }
    carriers = (carrier_in(each.record.headers) for each in events if each.record.headers)
    parent = None
    if len(events) == 1:
        parent = next(carriers, None)
    else:
        attributes["messaging.batch.message_count"] = len(events)
    links = filter(None, carriers)
    return resumed_span(parent, f"process {topic}", "consumer", attributes, links=links, expected=expected)
