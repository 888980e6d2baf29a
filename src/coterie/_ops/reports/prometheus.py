"""Renders metric families in the text format that Prometheus scrapes.

prometheus_client is imported at the first scrape rather than at startup, because importing it takes 20 ms.
"""

import math
from collections.abc import Iterable, Iterator
from itertools import accumulate

lazy from prometheus_client import CollectorRegistry
lazy from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily
lazy from prometheus_client.exposition import choose_encoder
lazy from prometheus_client.metrics_core import Metric
lazy from prometheus_client.utils import floatToGoString

from coterie._core.telemetry.metrics import Distribution, Family


def render(families: Iterable[Family], accept: str = "") -> tuple[bytes, str]:
    """Return the text of `families` and its content type.

    `accept` is the scraper's Accept header: OpenMetrics when it asks for it, else the classic text.
    """
    # Use a separate registry for each scrape, because the global registry belongs to the application.
    registry = CollectorRegistry(auto_describe=False)
    registry.register(_Collector(families))
    encode, content_type = choose_encoder(accept)
    text = encode(registry)
    return text, content_type


class _Collector:
    def __init__(self, families: Iterable[Family]) -> None:
        self._families = families

    def describe(self) -> Iterable[Metric]:
        # The registry asks for names when the collector is registered; there is nothing to clash with.
        return ()

    def collect(self) -> Iterator[Metric]:
        for family in self._families:
            yield _metric(family)


def _metric(family: Family) -> Metric:
    if family.kind == "histogram":
        histogram = HistogramMetricFamily(family.name, family.help, labels=family.labels)
        for sample in family.samples:
            if isinstance(sample.value, Distribution):
                histogram.add_metric(sample.labels, _cumulative(sample.value), sample.value.sum)
        return histogram
    kind = CounterMetricFamily if family.kind == "counter" else GaugeMetricFamily
    metric = kind(family.name, family.help, labels=family.labels)
    for sample in family.samples:
        if not isinstance(sample.value, Distribution):
            metric.add_metric(sample.labels, sample.value)
    return metric


def _cumulative(distribution: Distribution) -> list[tuple[str, float]]:
    bounds = map(floatToGoString, (*distribution.bounds, math.inf))
    return list(zip(bounds, map(float, accumulate(distribution.counts)), strict=True))
