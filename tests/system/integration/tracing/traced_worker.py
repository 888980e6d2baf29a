"""A task in a worker process, whose module sets up OpenTelemetry as a program would."""

from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider

from coterie import App

trace.set_tracer_provider(TracerProvider())
app = App("traced")


@app.task(process=True)
def trace_id() -> str:
    return f"{trace.get_current_span().get_span_context().trace_id:032x}"


if __name__ == "__main__":
    from coterie.testing import Cluster

    with Cluster(app, nodes=1, processes=1).sync:
        for _ in range(2):
            with trace.get_tracer("program").start_as_current_span("request") as span:
                assert trace_id.sync() == f"{span.get_span_context().trace_id:032x}"
