"""The spans of workflows. A run stores its trace context, so it stays in one trace on any node."""

from __future__ import annotations

from ...kernel.claims import Lost
from ...kernel.telemetry.spans import Attributes
from ...kernel.telemetry.tracing import Span, Tracer, outgoing
from ...ports.context import Call, Metadata
from .player import Left
from .records import Head

__all__ = ["playing", "starting", "stepping"]


def _attributes(workflow: str, id_: str) -> Attributes:
    return {"coterie.workflow.name": workflow, "coterie.workflow.id": id_}


def _metadata(head: Head) -> Metadata:
    parent, state, request_id = (each or None for each in head.trace or ("", "", ""))
    return Metadata(
        parent, principal=head.principal, tracestate=state, request_id=request_id, baggage=head.baggage
    )


def starting(
    tracer: Tracer | None, call: Call | None, workflow: str, id_: str
) -> tuple[str, str, str] | None:
    """Mark the start of a run in the trace of `call`, or in a new one. Return what `Head.trace` keeps."""
    parent, metadata = (None, None) if call is None else (call.span, call.metadata)
    name, span = f"start {workflow}", None
    if parent is not None and parent.trace_id:
        span = parent.child(name, "producer", _attributes(workflow, id_))
        metadata = outgoing(metadata, parent, span)
    elif tracer is not None and not (metadata and metadata.traceparent) and tracer.samples(name):
        span = tracer.start(name, "producer", _attributes(workflow, id_), tracer.ambient() if call else None)
        metadata = outgoing(metadata, span, span)
    if span is not None:
        span.end()
    if metadata is None or not metadata.traceparent:
        return None
    return metadata.traceparent, metadata.tracestate or "", metadata.request_id or ""


def playing(tracer: Tracer | None, head: Head) -> Span | None:
    """Start the span for the time that this node works on a run."""
    if tracer is None or not (head.trace or tracer.delegates):
        return None
    span = tracer.resume(
        f"workflow {head.workflow}", "consumer", _attributes(head.workflow, head.id), _metadata(head)
    )
    if span is not None:
        span.expected = (Left, Lost)
    return span


def stepping(run: Span | None, head: Head, name: str, attempt: int) -> tuple[Span | None, Metadata | None]:
    """Start the span for one attempt of a step. Return it, and the metadata of the step's calls."""
    metadata = _metadata(head) if head.trace or head.principal or head.baggage else None
    if run is None:
        return None, metadata
    span = run.child(f"step {name}", "internal", {"coterie.attempt": attempt})
    if span is not None:
        span.expected = run.expected
    return span, outgoing(metadata, run, span)
