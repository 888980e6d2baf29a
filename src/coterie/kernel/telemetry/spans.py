"""Recorded spans, and the bounded buffer in which a node keeps them. No I/O."""

from __future__ import annotations

import heapq
from collections import OrderedDict, deque
from collections.abc import Collection, Iterable, Iterator, Mapping
from itertools import chain
from typing import Literal, TypeAlias

import msgspec

from .metrics import Counter

__all__ = ["Attributes", "Link", "Search", "SpanBuffer", "SpanData", "SpanEvent", "SpanKind", "TraceSummary"]

SpanKind: TypeAlias = Literal["server", "client", "producer", "consumer", "internal"]
Attributes: TypeAlias = Mapping[str, str | bool | int | float]

RETENTION_S = 3600.0
MAX_BYTES = 16_000_000
_MAX_TRACE_BYTES = 1_000_000
_BATCH = 64
"""Spans are indexed in batches: code that runs only once in a while finds the processor's caches cold."""
_OVERHEAD_BYTES = 600
"""What a trace takes in memory besides its encoded spans."""


class Link(msgspec.Struct, frozen=True, gc=False):
    """Points at a span of another trace, such as the one that published an event."""

    trace_id: str
    span_id: str


class SpanEvent(msgspec.Struct, frozen=True, gc=False):
    """Something that happened during a span, such as a retry. `time` is in seconds since 1970."""

    time: float
    name: str
    attributes: Attributes


class SpanData(msgspec.Struct, gc=False):
    """One operation of a trace. `start` is in seconds since 1970, by the clock of `node`."""

    trace_id: str
    span_id: str
    parent_id: str
    name: str
    kind: SpanKind
    node: str
    start: float
    attributes: Attributes
    links: tuple[Link, ...] = ()
    events: tuple[SpanEvent, ...] = ()
    duration_s: float = 0.0
    running: bool = False
    error: str = ""
    """The type and the message of the exception that ended it."""


class TraceSummary(msgspec.Struct, gc=False):
    """A trace in one line. It is named after its earliest span."""

    trace_id: str
    name: str
    start: float
    duration_s: float
    spans: int
    error: str
    running: bool
    nodes: tuple[str, ...]

    @classmethod
    def of(cls, span: SpanData) -> TraceSummary:
        """Return the summary of a single span."""
        # A commit that conflicts, or a call whose error the caller handles, does not fail the trace.
        error = "" if span.kind == "client" and span.parent_id else span.error
        return cls(
            span.trace_id, span.name, span.start, span.duration_s, 1, error, span.running, (span.node,)
        )

    def merge(self, other: TraceSummary) -> None:
        """Add another part of the same trace."""
        end = max(self.start + self.duration_s, other.start + other.duration_s)
        if other.start <= self.start:
            self.name, self.start = other.name, other.start
        self.duration_s = end - self.start
        self.spans += other.spans
        self.error = self.error or other.error
        self.running = self.running or other.running
        if other.nodes != self.nodes:
            self.nodes = tuple(sorted({*self.nodes, *other.nodes}))


class Search(msgspec.Struct, frozen=True):
    """Which traces to find. `text` may be any part of an id, a name, an attribute or an error."""

    text: str = ""
    failed: bool = False
    min_duration_s: float = 0.0
    slowest: bool = False
    limit: int = 20

    def best(self, found: Iterable[TraceSummary]) -> list[TraceSummary]:
        """Return the newest or the slowest matches."""
        long = (each for each in found if each.duration_s >= self.min_duration_s)
        matches = (each for each in long if each.error) if self.failed else long
        return heapq.nlargest(self.limit, matches, lambda t: t.duration_s if self.slowest else t.start)


class _Trace(msgspec.Struct, gc=False):
    """A node's part of a trace. Spans are kept as JSON: small, easy to search, and no work for the GC."""

    summary: TraceSummary
    lines: bytearray
    size: int = 0
    causes: tuple[str, ...] = ()
    """The traces that published the events which this one handles."""


class _Pool(OrderedDict[str, _Trace]):
    """Traces by id. The one that has gone longest without a new span is first."""

    size = 0

    def put(self, trace: _Trace) -> None:
        self[trace.summary.trace_id] = trace
        self.size += trace.size

    def take(self, trace_id: str) -> _Trace | None:
        if (trace := self.pop(trace_id, None)) is not None:
            self.size -= trace.size
        return trace

    def take_oldest(self) -> _Trace:
        trace = self.popitem(last=False)[1]
        self.size -= trace.size
        return trace


_encode = msgspec.json.Encoder().encode
_decode = msgspec.json.Decoder(SpanData).decode_lines


class SpanBuffer:
    """Keeps spans in at most `max_bytes`, and evicts whole traces, the oldest first.

    Traces that failed or took `slow_s` stay for longer, in up to a quarter of the room, so that ordinary
    traffic does not push them out. `dropped` counts spans by the reason for which they were lost.
    """

    def __init__(self, dropped: Counter, slow_s: float, max_bytes: int = MAX_BYTES) -> None:
        self.latest: deque[SpanData] = deque(maxlen=1000)
        """The sampled spans that ended last, for exemplars. The tracer adds them."""
        self._pending: list[SpanData] = []
        self._dropped = dropped
        self._slow_s = slow_s
        self._recent, self._notable = _Pool(), _Pool()
        self._max_bytes = max_bytes

    @property
    def size_bytes(self) -> int:
        """About how much memory the spans take."""
        self._flush()
        return self._recent.size + self._notable.size

    def add(self, span: SpanData) -> None:
        """Keep a span."""
        self._pending.append(span)
        if len(self._pending) >= _BATCH:
            self._flush()

    def _flush(self) -> None:
        for span in self._pending:
            self._index(span)
        self._pending.clear()

    def _index(self, span: SpanData) -> None:
        try:
            line = _encode(span) + b"\n"
        except (UnicodeEncodeError, TypeError):  # A lone surrogate, or a subclass of `str`.
            self._dropped.add(("invalid",))
            return
        recent, part = self._recent, TraceSummary.of(span)
        trace = recent.take(span.trace_id) or self._notable.take(span.trace_id)
        if trace is None:
            trace = _Trace(part, bytearray(line), _OVERHEAD_BYTES + 4 * len(span.error))
        elif trace.size > _MAX_TRACE_BYTES:
            self._dropped.add(("trace_too_large",))
            recent.put(trace)
            return
        else:
            trace.summary.merge(part)
            trace.lines += line
        if span.links and span.kind == "consumer":
            trace.causes += tuple(link.trace_id for link in span.links)
        trace.size += len(line) * 9 // 8 + 100 * len(span.links)  # A bytearray allocates an eighth more.
        recent.put(trace)
        self._evict(span.start)

    def _evict(self, now: float) -> None:
        recent, notable = self._recent, self._notable
        while recent.size + notable.size > self._max_bytes:
            is_over_share = notable.size > self._max_bytes // 4
            trace = (notable if is_over_share else recent).take_oldest()
            if not is_over_share and (trace.summary.error or trace.summary.duration_s >= self._slow_s):
                notable.put(trace)
            else:
                self._count_evicted(trace, now)

    def _count_evicted(self, trace: _Trace, now: float) -> None:
        if now - trace.summary.start < RETENTION_S:
            self._dropped.add(("evicted",), trace.summary.spans)

    def _newest_first(self) -> Iterator[_Trace]:
        self._flush()
        return chain(reversed(self._recent.values()), reversed(self._notable.values()))

    def _among(self, trace_ids: Iterable[str]) -> Iterator[_Trace]:
        self._flush()
        return filter(None, (self._recent.get(each) or self._notable.get(each) for each in trace_ids))

    def search(self, search: Search) -> list[TraceSummary]:
        """Return the traces whose part on this node matches."""
        text = _encode(search.text)[1:-1]
        return search.best(each.summary for each in self._newest_first() if not text or text in each.lines)

    def summaries(self, trace_ids: Collection[str]) -> list[TraceSummary]:
        """Return the summaries of this node's part of some traces."""
        return [each.summary for each in self._among(trace_ids)]

    def handler_errors(self, trace_ids: Collection[str]) -> list[tuple[str, str]]:
        """Return the id of each of these traces whose event a handler failed on, with one such error."""
        ids = set(trace_ids)
        failed = (each for each in self._newest_first() if each.causes and each.summary.error)
        return list({id_: each.summary.error for each in failed for id_ in each.causes if id_ in ids}.items())

    def spans(self, trace_ids: Collection[str]) -> list[SpanData]:
        """Return the spans of some traces, and of the handlers of their events: about 2 MB at most."""
        ids = set(trace_ids)
        caused = (each for each in self._newest_first() if each.causes and not ids.isdisjoint(each.causes))
        lines = bytearray()
        for trace in chain(self._among(trace_ids), caused):
            if len(lines) > _MAX_TRACE_BYTES:
                break
            lines += trace.lines
        return _decode(lines)
