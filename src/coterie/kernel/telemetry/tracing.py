"""`Tracer`: decides which traces a node records, and starts their spans.

The current span is `Call.span`. It is None in code that is not sampled, so such code pays for one comparison.
Between nodes, the context travels as W3C Trace Context (https://www.w3.org/TR/trace-context/).
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Generator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext
from hashlib import blake2s
from typing import ClassVar, Self

from msgspec import Struct
from msgspec.structs import replace

from ...ports import Clock
from ...ports.context import CURRENT, Call, Metadata, current, enter, leave
from .baggage import baggage_of
from .logs import redact
from .metrics import Counter
from .spans import Attributes, Link, SpanBuffer, SpanData, SpanEvent, SpanKind

__all__ = [
    "RANDOM",
    "UNTRACED",
    "Span",
    "SpanContext",
    "Tracer",
    "cleaned",
    "describe",
    "entered",
    "outgoing",
    "span",
    "trace_headers",
]

UNTRACED: AbstractContextManager[None] = nullcontext()
"""Stands in for a span that is None: `with span or UNTRACED:`."""
MAX_LINKS = 32
_MAX_EVENTS = 16
_MAX_ATTRIBUTES = 32
_MAX_TEXT = 256
_MAX_DESCENDANTS = 1000
"""How many spans a node records below one request, event or run."""
_MAX_RUNNING = 2000
_BURST = 20
"""By default, each operation starts this many traces at once, and then one a second."""
_TRACEPARENT = re.compile(
    r"(?!ff)([0-9a-f]{2})-(?!0{32})([0-9a-f]{32})-(?!0{16})([0-9a-f]{16})-([0-9a-f]{2})(-.*)?"
)
_GOLDEN = (math.sqrt(5) - 1) / 2
"""Steps of this size cover 0 to 1 evenly, and fall in step with no periodic load (a Weyl sequence)."""
_LENGTH = 55
_SAMPLED = "13579bdf"
"""The last digit of a `traceparent` whose flag `sampled` is set."""
RANDOM = 2
"""The flag that says that the end of the trace id is random, so that samplers may rely on it."""
_VENDOR = re.compile(r"[a-z0-9][a-z0-9_*/@-]{0,255}=[ -+\--<>-~]{1,256}")
"""A member of a `tracestate`. Its value is printable ASCII without commas and equals signs."""
_MAX_VENDORS = 32
_MAX_STATE = 512
_LONG_VENDOR = 128
_NO_METADATA = Metadata()


class SpanContext(Struct, frozen=True, gc=False):
    """What a `traceparent` and a `tracestate` say."""

    trace_id: str
    span_id: str
    sampled: bool
    state: str | None = None
    random: bool = False

    @property
    def traceparent(self) -> str:
        """The header, in version 00."""
        return f"00-{self.trace_id}-{self.span_id}-{self.sampled + RANDOM * self.random:02x}"

    @classmethod
    def parse(cls, traceparent: str, state: str | None = None) -> SpanContext | None:
        """Return None if `traceparent` is malformed. Later versions may have more fields."""
        found = _TRACEPARENT.fullmatch(traceparent)
        if found is None or (found[5] and found[1] == "00"):
            return None
        flags = int(found[4], 16)
        return cls(
            found[2], found[3], bool(flags & 1), _checked(state) if state else None, bool(flags & RANDOM)
        )


def _checked(state: str) -> str | None:
    """Return a `tracestate` as it is passed on: None if any part is malformed, and shortened as W3C says."""
    members = [member for each in state.split(",") if (member := each.strip(" \t"))]
    if len(members) > _MAX_VENDORS or not all(map(_VENDOR.fullmatch, members)):
        return None
    by_key: dict[str, str] = {}
    for member in members:
        by_key.setdefault(member.partition("=")[0], member)  # The first is the latest.
    members = list(by_key.values())
    while len(",".join(members)) > _MAX_STATE:
        members.remove(next((each for each in members[::-1] if len(each) > _LONG_VENDOR), members[-1]))
    return ",".join(members) or None


class Span:
    """An operation in progress. A `with` block ends it, and records the exception that leaves the block."""

    __slots__ = (
        "began_s",
        "budget",
        "data",
        "expected",
        "live",
        "random",
        "sampled",
        "span_id",
        "state",
        "trace_id",
        "tracer",
    )

    def __init__(self, tracer: Tracer, data: SpanData, state: str | None = None) -> None:
        self.tracer: Tracer = tracer
        self.data: SpanData = data
        self.trace_id: str = data.trace_id
        self.span_id: str = data.span_id
        self.state: str | None = state
        self.sampled: bool = True
        self.random: bool = False
        self.live: bool = True
        """Whether it can have children."""
        self.expected: tuple[type[Exception], ...] = ()
        """The exceptions that only direct the flow of control, and are not failures."""
        self.began_s: float = tracer.monotonic()
        self.budget: list[int] = [_MAX_DESCENDANTS]
        """How many more spans may start. All descendants on this node share the list."""

    @property
    def context(self) -> SpanContext:
        """What other nodes need to continue the trace below this span."""
        return SpanContext(self.trace_id, self.span_id, self.sampled, self.state, self.random)

    def child(self, name: str, kind: SpanKind, attributes: Attributes) -> Span | None:
        """Start a span below this one, or return None if it would not be recorded."""
        if not self.live:
            return None
        if self.budget[0] <= 0:
            self.tracer.dropped.add(("trace_too_large",))
            return None
        self.budget[0] -= 1
        child = self.tracer.start(name, kind, attributes, self)
        child.budget = self.budget
        return child

    def set(self, attributes: Attributes) -> None:
        """Add attributes. The mapping that the span started with may be shared, so it stays as it is."""
        self.data.attributes = {**self.data.attributes, **attributes}

    def event(self, name: str, attributes: Attributes) -> None:
        """Note that something has just happened."""
        if self.trace_id and len(self.data.events) < _MAX_EVENTS:
            self.data.events += (SpanEvent(self.tracer.time(), name, cleaned(attributes)),)

    def link(self, traceparent: str) -> None:
        """Point at a span of another trace."""
        other, links = SpanContext.parse(traceparent), self.data.links
        if other and len(links) < MAX_LINKS and (link := Link(other.trace_id, other.span_id)) not in links:
            self.data.links += (link,)

    def fail(self, error: str) -> None:
        """Mark the span as failed. `error` is `Type: message`."""
        self.data.error = _text(error)
        self.set({"error.type": self.data.error.partition(":")[0]})

    def give_baggage(self, baggage: str | None) -> None:
        """Let the app's own instrumentation see `baggage` while this span is active, if there is any."""

    def take_baggage(self, baggage: str | None) -> str | None:
        """Return `baggage` with what the app's own instrumentation has added."""
        return baggage

    def activate(self) -> None:
        """Make this the current span of the app's own instrumentation, if there is any."""

    def deactivate(self) -> None:
        """Undo `activate`."""

    def end(self, error: BaseException | None = None) -> None:
        """End the span and record it."""
        if error is not None and not isinstance(error, self.expected):
            if isinstance(error, Exception):
                self.fail(describe(error))
            elif not self.data.error:
                self.set({"coterie.cancelled": True})
        # A task that a call has left behind stays in its trace. A consumer's task moves on to other work.
        self.live = self.data.kind != "consumer"
        tracer = self.tracer
        self.data.duration_s = tracer.monotonic() - self.began_s
        tracer.running.pop(self.span_id, None)
        if self.sampled:
            tracer.record(self.data, self.state)

    def __enter__(self) -> Self:
        self.activate()
        return self

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        self.deactivate()
        self.end(error)


class Tracer:
    """The tracer of one node.

    `ratio` is the share of new traces that it records; with None it limits their rate for each operation.
    Callers outside the app can have `incoming_per_s` traces recorded. Ids come from `seed` and not from the
    node's `Entropy`, so that tracing changes no other random choice of a simulation.
    """

    delegates: ClassVar[bool] = False
    """Whether the app's own sampler decides. Then every operation gets a `Span`, sampled or not."""

    def __init__(
        self, node: str, clock: Clock, seed: str, *, ratio: float | None, slow_s: float, incoming_per_s: float
    ) -> None:
        self.node: str = node
        self.slow_s: float = slow_s
        self.time: Callable[[], float] = clock.time
        self.monotonic: Callable[[], float] = clock.monotonic
        self.recorded: int = 0
        self.dropped: Counter = Counter(
            "coterie_spans_dropped_total", "Spans that were not kept or not exported.", ("reason",)
        )
        self.refused: Counter = Counter(
            "coterie_trace_contexts_refused_total",
            "Incoming trace contexts that were not followed.",
            ("reason",),
        )
        self.buffer: SpanBuffer = SpanBuffer(self.dropped, slow_s)
        self.running: dict[str, Span] = {}
        self.export: Callable[[SpanData, str | None], None] | None = None
        """Takes each recorded span with its `tracestate`."""
        self.database: Attributes = {}
        """The attributes that describe the engine of the maps."""
        self.root: Span = Span(self, SpanData("", "", "", "", "internal", node, 0.0, {}))
        """The span of code that serves nobody. It belongs to no trace, but its calls may start one."""
        self.root.live = False
        self._ratio = ratio
        self._incoming_per_s = incoming_per_s
        self._hash = blake2s(seed.encode(), digest_size=24)
        self._phase = int(self._new_ids()[:8], 16) / 2**32
        self._due: dict[str, float] = {}

    def _new_ids(self) -> str:
        """Return a trace id followed by a span id."""
        self._hash.update(b".")
        return self._hash.hexdigest()

    def samples(self, name: str) -> bool:
        """Decide whether to record a new trace. `name` is an operation that the program declares."""
        if self._ratio is not None:
            phase = self._phase = (self._phase + _GOLDEN) % 1.0
            return phase < self._ratio
        return self.monotonic() >= self._due.get(name, 0.0) and self._admits(name, 1.0, _BURST)

    def _admits(self, name: str, per_s: float, burst: float) -> bool:
        """Limit a rate, by the generic cell rate algorithm."""
        now, due = self.monotonic(), self._due.get(name, -math.inf)
        if now < due or not per_s:
            return False
        self._due[name] = max(due, now - (burst - 1) / per_s) + 1 / per_s
        return True

    def extract(self, traceparent: str | None, state: str | None = None) -> SpanContext | None:
        """Return the context that came with a request; None if there is none, or it is malformed."""
        if not traceparent:
            return None
        if (context := SpanContext.parse(traceparent, state)) is None:
            self.refused.add(("malformed",))
        return context

    def follows(self, source: str) -> bool:
        """Decide whether to record a trace because somebody else asks for it. Each source has a limit."""
        if self._ratio == 1 or self._admits(source, self._incoming_per_s, max(1, self._incoming_per_s)):
            return True
        self.refused.add(("rate_limited",))
        return False

    def admit(self, metadata: Metadata, source: str) -> Metadata:
        """Return the metadata of a call from outside the app, with its context checked and limited."""
        if (context := self.extract(metadata.traceparent, metadata.tracestate)) is None:
            return replace(metadata, traceparent=None, tracestate=None, request_id=None)
        context = replace(context, sampled=context.sampled and self.follows(source))
        request_id = metadata.request_id and _text(metadata.request_id)
        return replace(
            metadata, traceparent=context.traceparent, tracestate=context.state, request_id=request_id
        )

    def ambient(self) -> SpanContext | None:
        """Return the current span of the app's own instrumentation."""
        return None

    def unsampled(self) -> SpanContext:
        """Return the context for a new trace that is not recorded. Its id still ties log lines together."""
        ids = self._new_ids()
        return SpanContext(ids[:32], ids[32:], False)

    def start(
        self,
        name: str,
        kind: SpanKind,
        attributes: Attributes,
        parent: Span | SpanContext | None = None,
        links: tuple[Link, ...] = (),
    ) -> Span:
        """Start a span, in a new trace unless it has a `parent`. The caller has decided to sample it."""
        ids = self._new_ids()
        if parent is None:
            trace_id, parent_id, state = ids[:32], "", None
        else:
            trace_id, parent_id, state = parent.trace_id, parent.span_id, parent.state
        data = SpanData(trace_id, ids[32:], parent_id, name, kind, self.node, self.time(), attributes, links)
        started = Span(self, data, state)
        started.random = parent is not None and parent.random
        return self._track(started)

    def _track(self, started: Span) -> Span:
        if started.sampled and len(self.running) < _MAX_RUNNING:
            self.running[started.span_id] = started
        return started

    def resume(self, name: str, kind: SpanKind, attributes: Attributes, sent: Metadata) -> Span | None:
        """Start a span in a trace that a node of this app has sampled, or return None if it has not."""
        traceparent, state = sent.traceparent, sent.tracestate
        if self.delegates:
            started = self.start(name, kind, attributes, self.extract(traceparent, state))
            started.give_baggage(sent.baggage)
            return started
        # The node where the context entered the app has validated it.
        if not traceparent or len(traceparent) != _LENGTH or traceparent[-1] not in _SAMPLED:
            return None
        random = bool(int(traceparent[-1], 16) & RANDOM)
        return self.start(
            name, kind, attributes, SpanContext(traceparent[3:35], traceparent[36:52], True, state, random)
        )

    def record(self, data: SpanData, state: str | None = None) -> None:
        """Keep a span that has ended, and queue it for export."""
        self.recorded += 1
        self.buffer.latest.append(data)
        self.buffer.add(data)
        if self.export is not None:
            self.export(data, state)

    def keep_unsampled(self, name: str, call: Call, duration_s: float, error: str) -> None:
        """Keep one span for a call that was not sampled, but has failed or was slow. It is not exported."""
        if not self._admits(f"unsampled {name}", 1.0, _BURST):
            self.dropped.add(("rate_limited",))
            return
        metadata, new = call.metadata or _NO_METADATA, self.unsampled()
        trace_id = (SpanContext.parse(metadata.traceparent or "") or new).trace_id
        attributes: dict[str, str | bool] = {"coterie.sampled": False}
        if metadata.request_id:
            attributes["coterie.request_id"] = _text(metadata.request_id)
        data = SpanData(
            trace_id, new.span_id, "", name, "server", self.node, self.time() - duration_s, attributes
        )
        data.duration_s, data.error = duration_s, error
        self.buffer.add(data)

    def in_progress(self) -> SpanBuffer:
        """Return the spans that have not ended, with their duration so far."""
        buffer, now = SpanBuffer(self.dropped, self.slow_s), self.monotonic()
        for each in tuple(self.running.values()):
            buffer.add(replace(each.data, duration_s=now - each.began_s, running=True))
        return buffer

    def close(self) -> None:
        """Stop collecting the spans of the app's own instrumentation."""


def outgoing(metadata: Metadata | None, parent: Span, child: Span | None) -> Metadata:
    """Return `metadata` with the context of `child`. Without a child, the trace continues unsampled."""
    context = replace(parent.context, sampled=False) if child is None else child.context
    metadata = metadata or _NO_METADATA
    baggage = parent.take_baggage(metadata.baggage)
    return replace(metadata, traceparent=context.traceparent, tracestate=context.state, baggage=baggage)


def trace_headers() -> dict[str, str]:
    """Return the headers that continue the current trace in a request to another system.

    They are `traceparent`, `tracestate` and `baggage`, as far as the running code has them.
    """
    call = current()
    metadata, tracer = call.metadata or _NO_METADATA, call.bindings.get(Tracer)
    if call.span is not None and call.span.trace_id:
        context = call.span.context
    else:
        context = SpanContext.parse(metadata.traceparent or "", metadata.tracestate)
        if context is not None and tracer is not None:  # It stands for a span that is not recorded.
            context = replace(context, span_id=tracer.unsampled().span_id, sampled=False)
    headers = {} if context is None else {"traceparent": context.traceparent, "tracestate": context.state}
    return {name: text for name, text in {**headers, "baggage": baggage_of(call)}.items() if text}


@contextmanager
def entered(started: Span | None) -> Generator[None, None, None]:
    """Make a span the current one for the block, and then end it. With None, the block is not traced."""
    inner, token = enter()
    inner.span = started
    try:
        with started or UNTRACED:
            yield
    finally:
        leave(inner, token)


@contextmanager
def span(name: str, /, **attributes: object) -> Generator[None, None, None]:
    """Show the `with` block as a span of the current trace. Does nothing if the trace is not sampled.

    The first 32 attributes are kept. Values other than numbers become text of at most 256 characters.
    """
    call = CURRENT.get(None)
    child = call and call.span and call.span.child(_text(name), "internal", cleaned(attributes))
    with entered(child) if child else UNTRACED:
        yield


def describe(error: BaseException) -> str:
    """Return an exception as `Type: message`."""
    return f"{type(error).__name__}: {_text(error)}".removesuffix(": ")


def cleaned(attributes: Mapping[str, object]) -> Attributes:
    """Return attributes of a bounded size that both JSON and OTLP can hold."""
    return {name[:_MAX_TEXT]: _value(value) for name, value in list(attributes.items())[:_MAX_ATTRIBUTES]}


def _value(value: object) -> str | float:
    plain = type(value) in {bool, int, float}
    return value if isinstance(value, int | float) and plain and abs(value) < 2**63 else _text(value)


def _text(value: object) -> str:
    try:
        return redact(str(value), 4 * _MAX_TEXT)[:_MAX_TEXT]
    except Exception:  # noqa: BLE001 - a broken `__str__` must not fail only those calls that are sampled
        return f"<{type(value).__name__}>"
