"""Links the buckets of histograms to recent traces at a scrape, so that calls pay nothing. No I/O."""

from __future__ import annotations

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterable, Iterator

from msgspec.structs import replace

from .metrics import Distribution, Exemplar, Family, Sample
from .spans import SpanData

__all__ = ["with_exemplars"]


def with_exemplars(families: Iterable[Family], spans: Iterable[SpanData]) -> Iterator[Family]:
    """Give each bucket the last of `spans` that falls into it."""
    found: defaultdict[tuple[object, ...], list[SpanData]] = defaultdict(list)
    for span in spans:
        found[_series(span)].append(span)
    for family in families:
        if family.kind == "histogram":
            samples = (_linked(each, found[family.name, *each.labels]) for each in family.samples)
            yield replace(family, samples=tuple(samples))
        else:
            yield family


def _series(span: SpanData) -> tuple[object, ...]:
    """Return the name and the labels of the histogram that has timed the same work, if there is one."""
    match span.attributes:
        case {"http.route": str(route)}:
            return "coterie_http_request_duration_seconds", *route.split("/")[-2:]
        case {"rpc.method": str(method)} if span.kind != "client":
            return "coterie_call_duration_seconds", method.partition("/")[0], method.replace("/", ".")
        case {"messaging.consumer.group.name": group, "messaging.destination.name": topic}:
            return "coterie_delivery_duration_seconds", group, topic
    return ()


def _linked(sample: Sample, spans: list[SpanData]) -> Sample:
    if not spans or not isinstance(sample.value, Distribution):
        return sample
    last = {bisect_left(sample.value.bounds, span.duration_s): span for span in spans}
    exemplars = {
        bucket: Exemplar(span.trace_id, span.span_id, span.duration_s, span.start + span.duration_s)
        for bucket, span in last.items()
    }
    return Sample(sample.labels, replace(sample.value, exemplars=exemplars))
