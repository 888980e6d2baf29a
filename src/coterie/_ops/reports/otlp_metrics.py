"""Pushes metrics over OTLP. Needs the `otel` extra, and is imported only if `OTEL_*` variables enable it."""

from __future__ import annotations

import logging
import threading
from collections.abc import Sequence
from typing import Any

from opentelemetry.exporter.otlp.proto.http.metric_exporter import OTLPMetricExporter
from opentelemetry.sdk.metrics import export as sdk
from opentelemetry.sdk.util.instrumentation import InstrumentationScope

from coterie._core.telemetry.metrics import Counter, Distribution, Family
from coterie._core.version import __version__

from . import otlp

__all__ = ["MetricExport"]

_log = logging.getLogger("coterie.telemetry")


class MetricExport:
    """Sends metrics to the collector from a background thread, so that no call has to wait for the export.

    Values are cumulative since `started`, so one push makes up for all lost pushes, and only the newest is
    queued. Times are in Unix time.
    """

    def __init__(self, app: str, node: str, started: float) -> None:
        self.pushes: Counter = Counter(
            "coterie_metric_pushes_total",
            "Pushes over OTLP: sent, failed, or dropped for a newer one.",
            ("outcome",),
        )
        for outcome in ("sent", "failed", "dropped"):  # The thread must not add a label during a scrape.
            self.pushes.add((outcome,), 0)
        self._resource = otlp.resource(app, node)
        self._started = started
        self._exporter: sdk.MetricExporter | None = None
        self._waiting: tuple[Sequence[Family], float] | None = None
        self._closing = False
        self._changed = threading.Condition()
        self._thread = threading.Thread(target=self._run, name="coterie-metrics", daemon=True)
        self._thread.start()

    def push(self, families: Sequence[Family], now: float) -> None:
        """Queue metrics for the thread to send, replacing any that are still queued."""
        with self._changed:
            if self._waiting is not None:
                self.pushes.add(("dropped",))
            self._waiting = families, now
            self._changed.notify()

    def close(self, timeout_s: float) -> None:
        """Send any queued metrics and stop. Blocks for at most `timeout_s`."""
        with self._changed:
            self._closing = True
            self._changed.notify()
        self._thread.join(timeout_s)

    def _run(self) -> None:
        while (waiting := self._take()) is not None:
            self.pushes.add(("sent" if self._send(*waiting) else "failed",))
        if self._exporter is not None:
            self._exporter.shutdown()

    def _take(self) -> tuple[Sequence[Family], float] | None:
        with self._changed:
            self._changed.wait_for(lambda: self._waiting or self._closing)
            waiting, self._waiting = self._waiting, None
            return waiting

    def _send(self, families: Sequence[Family], now: float) -> bool:
        try:
            self._exporter = self._exporter or OTLPMetricExporter()
            metrics = [_metric(each, _ns(self._started), _ns(now)) for each in families if each.samples]
            scope = sdk.ScopeMetrics(InstrumentationScope("coterie", __version__), metrics, "")
            data = sdk.MetricsData([sdk.ResourceMetrics(self._resource, [scope], "")])
            return self._exporter.export(data) is sdk.MetricExportResult.SUCCESS
        except Exception:  # noqa: BLE001 - counted, and tried again with the next push
            _log.exception("metrics were not exported: check the OTEL_EXPORTER_OTLP_* variables")
            return False


def _metric(family: Family, start_ns: int, now_ns: int) -> sdk.Metric:
    """Convert a family to OTLP. The name is unchanged, so the same dashboards work for scrapes and pushes."""
    numbers, histograms = [], []
    unknown: Any = None  # OTLP's minimum and maximum are optional.
    for sample in family.samples:
        head, value = (dict(zip(family.labels, sample.labels, strict=True)), start_ns, now_ns), sample.value
        if isinstance(value, Distribution):
            point = *head, sum(value.counts), value.sum, value.counts, value.bounds
            histograms.append(sdk.HistogramDataPoint(*point, unknown, unknown))
        else:
            numbers.append(sdk.NumberDataPoint(*head, float(value)))
    cumulative = sdk.AggregationTemporality.CUMULATIVE
    data: sdk.DataT = sdk.Gauge(numbers)
    if family.kind == "counter":
        data = sdk.Sum(numbers, cumulative, is_monotonic=True)
    elif family.kind == "histogram":
        data = sdk.Histogram(histograms, cumulative)
    return sdk.Metric(family.name, family.help, "", data)


def _ns(seconds: float) -> int:
    return round(seconds * 1e9)
