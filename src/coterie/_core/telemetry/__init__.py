"""Telemetry: a node's metrics, logs and traces.

Metrics are counted cheaply where things happen, and rendered only when they are scraped or pushed. Logging
and tracing build on the standard `logging` module and the OpenTelemetry API, so they follow the application's
own configuration. The Prometheus and OpenTelemetry libraries are imported only when they are needed.

For metrics, read `metrics` first, and then `red`, which measures all kinds of work in the same way. For
logging, read `logs` and then `log_output`. Spans are in `tracing`.
"""

from .metrics import Counter, Family, Histogram, counter, counters, gauge, gauges
from .red import Key, Meter, Reading, WorkKind

__all__ = [
    "Counter",
    "Family",
    "Histogram",
    "Key",
    "Meter",
    "Reading",
    "WorkKind",
    "counter",
    "counters",
    "gauge",
    "gauges",
]
