"""Export over OTLP, configured by the standard `OTEL_*` variables. The SDK is loaded only if they ask for it.

As the specification demands, a bad value is logged and ignored: a platform may set these variables for all of
its programs, and that must not keep a node from starting.
"""

from __future__ import annotations

import logging
import os
import threading
from collections import deque
from contextlib import suppress
from importlib.util import find_spec
from typing import TYPE_CHECKING, Literal

from .metrics import Counter
from .spans import SpanData

if TYPE_CHECKING:
    from opentelemetry.sdk.resources import Resource

__all__ = ["SpanExport", "number", "resource", "sampling_ratio", "wanted"]

_log = logging.getLogger("coterie.telemetry")


def _variable(*names: str) -> str:
    return next(filter(None, (os.environ.get(f"OTEL_{name}", "").strip().lower() for name in names)), "")


def number(name: str, default: float, least: float, most: float) -> float:
    """Return the variable `OTEL_<name>` as a number, or else `default`."""
    if text := _variable(name):
        with suppress(ValueError):
            if least <= float(text) <= most:
                return float(text)
        _log.warning("OTEL_%s must be from %g to %g, not %r; using %g", name, least, most, text, default)
    return default


def sampling_ratio() -> float | None:
    """Return the share of new traces that `OTEL_TRACES_SAMPLER` asks for, or None if it is not set."""
    sampler = _variable("TRACES_SAMPLER").removeprefix("parentbased_")
    if sampler == "traceidratio":
        return number("TRACES_SAMPLER_ARG", 1.0, 0.0, 1.0)
    ratios = {"": None, "always_on": 1.0, "always_off": 0.0}
    if sampler not in ratios:
        _log.warning("ignoring OTEL_TRACES_SAMPLER=%s: use always_on, always_off or traceidratio", sampler)
    return ratios.get(sampler)


def wanted(signal: Literal["TRACES", "METRICS"]) -> bool:
    """Return whether to export a signal. Logs a warning if the variables ask for what cannot be done."""
    exporters = _variable(f"{signal}_EXPORTER")
    endpoint = _variable(f"EXPORTER_OTLP_{signal}_ENDPOINT", "EXPORTER_OTLP_ENDPOINT")
    if _variable("SDK_DISABLED") == "true" or not ("otlp" in exporters if exporters else endpoint):
        return False
    if _variable(f"EXPORTER_OTLP_{signal}_PROTOCOL", "EXPORTER_OTLP_PROTOCOL") not in {"", "http/protobuf"}:
        _log.warning("%s are not exported: set OTEL_EXPORTER_OTLP_PROTOCOL=http/protobuf", signal.lower())
        return False
    with suppress(ImportError):
        if find_spec("opentelemetry.exporter.otlp.proto.http"):
            return True
    _log.warning("%s are not exported: run `pip install 'coterie[otel]'`", signal.lower())
    return False


def resource(app: str, node: str) -> Resource:
    """Describe a node to a collector. `OTEL_SERVICE_NAME` and `OTEL_RESOURCE_ATTRIBUTES` take precedence."""
    from opentelemetry.sdk.resources import OTELResourceDetector, Resource

    ours = Resource.create({"service.name": app, "service.instance.id": node})
    return ours.merge(OTELResourceDetector().detect())


class SpanExport:
    """Sends spans to the collector from a thread, so that no call waits for it. Counts what it drops."""

    def __init__(self, app: str, node: str, dropped: Counter) -> None:
        self.exported: int = 0
        self.queue: deque[tuple[SpanData, str | None]] = deque()
        self.capacity: int = int(number("BSP_MAX_QUEUE_SIZE", 2048, 1, 1e6))
        self._batch = min(self.capacity, int(number("BSP_MAX_EXPORT_BATCH_SIZE", 512, 1, 1e6)))
        self._delay_s = number("BSP_SCHEDULE_DELAY", 5000, 1, 3.6e6) / 1000
        self._dropped = dropped
        dropped.add(("export_failed",), 0)  # The thread must not add a label during a scrape.
        dropped.add(("queue_full",), 0)  # Prometheus sees no increase in the first sample of a series.
        self._wake = threading.Event()
        self._closing = self._abandoned = False
        self._thread = threading.Thread(target=self._run, args=(app, node), name="coterie-spans", daemon=True)

    def add(self, span: SpanData, state: str | None) -> None:
        """Queue a span, or drop it if the queue is full."""
        if len(self.queue) >= self.capacity:
            self._dropped.add(("queue_full",))
            return
        self.queue.append((span, state))
        if self._thread.ident is None:  # Most commands record no span, and need not load the SDK.
            self._thread.start()
        if len(self.queue) == self._batch:
            self._wake.set()

    def close(self, timeout_s: float) -> None:
        """Send what is queued. Blocks for at most `timeout_s`."""
        self._closing = True
        self._wake.set()
        if self._thread.is_alive():
            self._thread.join(timeout_s)
        self._abandoned = True

    def _run(self, app: str, node: str) -> None:
        try:
            self._export(resource(app, node))
        except Exception:  # noqa: BLE001 - the SDK raises many kinds
            _log.exception("traces are not exported: check the OTEL_EXPORTER_OTLP_* variables")

    def _export(self, described: Resource) -> None:
        from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
        from opentelemetry.sdk.trace.export import SpanExportResult

        from .otel import SpanCopies

        def send(batch: list[tuple[SpanData, str | None]]) -> bool:
            """Return whether the collector took the batch. Blocks while the exporter retries."""
            try:
                spans = [copies.of(span, state) for span, state in batch]
                return exporter.export(spans) is SpanExportResult.SUCCESS
            except ValueError:  # An id or a text cannot be encoded.
                return False

        exporter, copies = OTLPSpanExporter(), SpanCopies(described)
        while not self._abandoned and (self.queue or not self._closing):
            if len(self.queue) < self._batch and not self._closing:
                self._wake.wait(self._delay_s)
                self._wake.clear()
            batch = [self.queue.popleft() for _ in range(min(self._batch, len(self.queue)))]
            if not batch or send(batch):
                self.exported += len(batch)
            else:
                self._dropped.add(("export_failed",), len(batch))
        exporter.shutdown()  # type: ignore[no-untyped-call]
