"""Tracing spans for workflows. A run stores its trace context, so it stays in one trace on any node."""

from __future__ import annotations

from ..cluster.claims import Lost
from ..ports.context import Carrier
from ..runs.state import RunHead
from ..telemetry.tracing import Attributes, Span, child_span, resumed_span
from .body_driver import RunSuspended

__all__ = ["playing", "starting", "stepping"]

_EXPECTED = (RunSuspended, Lost)


def _attributes(workflow: str, id_: str) -> Attributes:
    return {"coterie.workflow.name": workflow, "coterie.workflow.id": id_}


def starting(workflow: str, id_: str) -> Carrier | None:
    """Mark the start of a run in the current trace, and return the context for the run to store."""
    with child_span(f"start {workflow}", "producer", _attributes(workflow, id_)) as span:
        return span.carrier


def playing(head: RunHead) -> Span:
    """Start the span for the time that this node works on a run."""
    attributes = _attributes(head.workflow, head.id)
    return resumed_span(head.context, f"workflow {head.workflow}", "consumer", attributes, expected=_EXPECTED)


def stepping(run: Carrier | None, name: str, attempt: int) -> Span:
    """Start the span for one attempt of a step, as a child of the span of its run."""
    return resumed_span(run, f"step {name}", "internal", {"coterie.attempt": attempt}, expected=_EXPECTED)
