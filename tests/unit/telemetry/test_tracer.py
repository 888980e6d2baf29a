"""The limits of sampling and of memory, and the records that nodes without tracing must still read."""

from __future__ import annotations

import tracemalloc
from itertools import takewhile
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest

from coterie.errors import InvalidConfiguration
from coterie.gateway.admin.traces import waterfall
from coterie.kernel import NodeConfig
from coterie.kernel.telemetry.spans import Search, SpanBuffer, SpanData
from coterie.kernel.telemetry.tracing import Tracer, describe
from coterie.ports.bindings import Bindings
from coterie.ports.context import Call, Metadata
from coterie.state.coordination.lock_machine import Request
from coterie.work.workflows.records import Head, Status

pytestmark = pytest.mark.exhaustive

PARENT = f"00-{'a' * 32}-{'b' * 16}-01"


def make(ratio: float | None = None) -> tuple[Tracer, Any]:
    clock: Any = SimpleNamespace(now=100.0, time=lambda: clock.now, monotonic=lambda: clock.now)
    return Tracer("a", clock, "seed", ratio=ratio, slow_s=1, incoming_per_s=2), clock


def dropped(tracer: Tracer) -> dict[str, Any]:
    return {each.labels[0]: each.value for each in tracer.dropped.family().samples}


def test_by_default_a_busy_operation_is_sampled_once_a_second_and_a_rare_one_always() -> None:
    tracer, clock = make()
    assert sum(tracer.samples("busy") for _ in range(1000)) == 20
    assert tracer.samples("rare")
    clock.now += 3
    assert sum(tracer.samples("busy") for _ in range(1000)) == 3


def test_a_ratio_is_a_share_of_the_traces() -> None:
    tracer, _ = make(0.1)
    assert 900 < sum(tracer.samples("busy") for _ in range(10_000)) < 1100


def test_the_context_of_another_app_is_checked_and_limited() -> None:
    tracer, _ = make()
    assert [tracer.admit(Metadata(PARENT), "apps").traceparent for _ in range(3)] == [
        PARENT,
        PARENT,
        PARENT[:-1] + "0",
    ]
    assert tracer.admit(Metadata("x" * 9999, "key", tracestate="a=1"), "apps") == Metadata(None, "key")
    assert tracer.admit(Metadata(PARENT, tracestate="a" * 513), "apps").tracestate is None


def test_memory_is_bounded_and_failed_and_slow_traces_outlast_the_others() -> None:
    tracer, clock = make()
    tracer.buffer = SpanBuffer(tracer.dropped, 1, max_bytes=200_000)
    tracer.start("failed", "server", {}).end(KeyError())
    with tracer.start("slow", "server", {}):
        clock.now += 2
    tracemalloc.start()
    for number in range(3000):
        tracer.start("fine", "server", {"number": number}).end()
    tracer.buffer.latest.clear()
    assert tracer.buffer.size_bytes > 195_000, "once it is full, the node does not grow by later failures"
    used = tracemalloc.get_traced_memory()[0]
    tracemalloc.stop()
    kept = tracer.buffer.search(Search(limit=9999))
    assert used < 200_000
    assert {each.name for each in kept} == {"failed", "slow", "fine"}
    assert len(kept) + dropped(tracer)["evicted"] == 3002
    for _ in range(1000):
        tracer.start("failed", "server", {}).end(KeyError())
    assert tracer.buffer.size_bytes <= 200_000


def test_a_request_without_end_and_a_storm_of_errors_are_cut_off_and_counted() -> None:
    tracer, _ = make()
    child = tracer.start("request", "server", {}).child("loop", "internal", {})
    assert child
    assert sum(child.child("read", "client", {}) is not None for _ in range(1099)) == 999
    for _ in range(50):
        tracer.keep_unsampled("Shop/buy", Call("", Bindings()), 0.0, "Bug")
    assert dropped(tracer) == {"trace_too_large": 100, "rate_limited": 30}


def test_text_that_cannot_be_printed_or_encoded_fails_nothing() -> None:
    assert describe(type("Odd", (Exception,), {"__str__": lambda _: 1 / 0})()) == "Odd: <Odd>"
    tracer, _ = make()
    tracer.start("acquire lock", "internal", {"name": "\ud800"}).end()
    assert not tracer.buffer.size_bytes
    assert dropped(tracer) == {"invalid": 1}


def test_a_password_in_an_error_is_masked() -> None:
    assert describe(OSError("redis://ada:swordfish@db/0")) == "OSError: redis://ada:(secret)@db/0"


def test_a_waterfall_shows_each_span_once_even_if_forged_ids_form_a_cycle() -> None:
    spans = [SpanData("t", own, parent, "", "server", "", 0, {}) for own, parent in ("ab", "ba", "cc", "dx")]
    assert sorted(row.span.span_id for row in waterfall(spans)) == list("abcd")


@pytest.mark.parametrize(
    ("old", "added"),
    [
        (Metadata(PARENT, "key", retry=2), {"tracestate": "a=1", "request_id": "r"}),
        (Request(node="a", since=1.0), {"traceparent": PARENT}),
        (
            Head(workflow="w", id="1", status=Status.DUE, arguments=b"", digest=b"", created=1),
            {"trace": (PARENT, "", "")},
        ),
    ],
)
def test_nodes_from_before_tracing_and_new_ones_read_each_other(old: Any, added: dict[str, Any]) -> None:
    names = takewhile(lambda name: name not in added, old.__struct_fields__)
    fields = [(name, Any, getattr(old, name)) for name in names]
    earlier = msgspec.defstruct("Earlier", fields, array_like=old.__struct_config__.array_like)
    read = msgspec.msgpack.decode(msgspec.msgpack.encode(msgspec.structs.replace(old, **added)), type=earlier)
    assert msgspec.msgpack.decode(msgspec.msgpack.encode(read), type=type(old)) == old


@pytest.mark.parametrize("wrong", [{"tracing": "no"}, {"trace_sample": 10}, {"trace_slow_s": float("nan")}])
def test_a_wrong_setting_is_named(wrong: dict[str, Any]) -> None:
    with pytest.raises(InvalidConfiguration, match=next(iter(wrong))):
        NodeConfig(**wrong)
