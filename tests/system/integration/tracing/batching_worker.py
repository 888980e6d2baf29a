"""Tasks in worker processes that print their spans only when the provider is flushed."""

import sys
import time
from collections.abc import Sequence

from opentelemetry import trace
from opentelemetry.sdk.trace import ReadableSpan, TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor, SpanExporter, SpanExportResult

from coterie import App


class Printer(SpanExporter):
    def export(self, spans: Sequence[ReadableSpan]) -> SpanExportResult:
        for span in spans:
            if span.name == "hangs":
                time.sleep(3600)
            sys.stdout.write(f"{span.name}\n")
        return SpanExportResult.SUCCESS


provider = TracerProvider()
provider.add_span_processor(BatchSpanProcessor(Printer(), schedule_delay_millis=3_600_000))
trace.set_tracer_provider(provider)
app = App("traced")
kept: list[bytearray] = []


@app.task(process=True, memory_mb=1000)
def work(name: str, keeps_mb: int) -> None:
    with trace.get_tracer("program").start_as_current_span(name):
        kept.append(bytearray(keeps_mb << 20))


if __name__ == "__main__":
    from coterie.testing import Cluster

    with Cluster(app, nodes=1, processes=1).sync:
        work.sync("hangs", 150)  # A worker that keeps so much memory is replaced.
        work.sync("replaced", 150)
        work.sync("last", 0)
