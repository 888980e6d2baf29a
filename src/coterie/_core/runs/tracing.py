"""Tracing spans for workflows. A run stores its trace context, so it stays in one trace on any node."""

from ..cluster.claims import Lost
from ..ports.context import Carrier
from ..telemetry.tracing import Attributes, Span, child_span, is_tracing, resumed_span
from .exceptions import RunSuspended
from .state import RunRecord

_EXPECTED = (RunSuspended, Lost)
_UNTRACED = Span(None)


def _attributes(workflow: str, id_: str) -> Attributes:
    return {"coterie.workflow.name": workflow, "coterie.workflow.id": id_}


def trace_start(workflow: str, id_: str) -> Carrier | None:
    """Mark the start of a run in the current trace, and return the context for the run to store."""
    with child_span(f"start {workflow}", "producer", _attributes(workflow, id_)) as span:
        return span.carrier


def run_span(run: RunRecord) -> Span:
    """Start the span for the time that this node works on a run."""
    if run.request.context is None and not is_tracing():
        return _UNTRACED
    attributes = _attributes(run.workflow, run.id)
    return resumed_span(
        run.request.context, f"workflow {run.workflow}", "consumer", attributes, expected=_EXPECTED
    )


def step_span(run: Carrier | None, name: str, attempt: int) -> Span:
    """Start the span for one attempt of a step, as a child of the span of its run."""
    if run is None and not is_tracing():
        return _UNTRACED
    return resumed_span(run, f"step {name}", "internal", {"coterie.attempt": attempt}, expected=_EXPECTED)
