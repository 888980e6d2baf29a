"""What a collector receives, and what happens while it is slow or away."""

from __future__ import annotations

import socket
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from traced_shop import SAMPLED, SPAN, TRACE, TREE, Collector, counted, finished, outline, plain, shop, until

from coterie.kernel.telemetry import otlp

pytestmark = pytest.mark.exhaustive

DROPPED = "coterie_spans_dropped_total"


@pytest.fixture
def collector(monkeypatch: pytest.MonkeyPatch) -> Iterator[Collector]:
    with Collector() as server:
        threading.Thread(target=server.serve_forever, args=(0.02,)).start()
        monkeypatch.setenv("OTEL_EXPORTER_OTLP_ENDPOINT", server.url)
        monkeypatch.setenv("OTEL_EXPORTER_OTLP_TIMEOUT", "600")
        monkeypatch.setenv("OTEL_METRICS_EXPORTER", "none")
        monkeypatch.setattr("coterie.node.tracing._FLUSH_S", 600)
        yield server
        server.open.set()
        server.shutdown()


async def test_a_collector_gets_the_tree_of_a_request_through_three_nodes_a_workflow_and_a_topic(
    tmp_path: Path, collector: Collector, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("OTEL_TRACES_SAMPLER", "parentbased_always_off")  # Only the browser's decision counts.
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_HEADERS", "api-key=k")
    monkeypatch.setenv("OTEL_RESOURCE_ATTRIBUTES", "team=tea")
    async with shop(tmp_path) as (client, nodes):
        await client.post("/Shop/tip", json={"sku": "not sampled"})
        await client.post(
            "/Shop/buy", json={"sku": "tea"}, headers={"traceparent": SAMPLED, "tracestate": "a=1"}
        )
        assert outline(await finished(nodes[0], TRACE, "commit shipped")) == TREE

    def below(trace_id: bytes, span_id: bytes, depth: int) -> Iterator[str]:
        for resource, span in sorted(collector.spans, key=lambda each: each[1].start_time_unix_nano):
            linked = (trace_id, span_id) in [(link.trace_id, link.span_id) for link in span.links]
            if linked or (span.trace_id, span.parent_span_id) == (trace_id, span_id):
                yield f"{' ' * depth}{'~' * linked}{span.name} @{resource['service.instance.id']}"
                yield from below(span.trace_id, span.span_id, depth + 1)

    assert list(below(bytes.fromhex(TRACE), bytes.fromhex(SPAN), 0)) == TREE
    assert len(collector.spans) == len(TREE)
    assert collector.keys == {"k"}
    assert {(each["service.name"], each["team"]) for each, _ in collector.spans} == {("shop", "tea")}
    at_bank: dict[str, Any] = {
        s.name: s for each, s in collector.spans if each["service.instance.id"] == "bank"
    }
    call, handler = at_bank["Bank/charge"], at_bank["process sales"]
    assert (call.kind, call.trace_state) == (call.SPAN_KIND_SERVER, "a=1")
    assert plain(call.attributes) == {"rpc.system.name": "coterie", "rpc.method": "Bank/charge"}
    assert (handler.kind, handler.parent_span_id) == (call.SPAN_KIND_CONSUMER, b"")
    assert plain(handler.attributes)["messaging.consumer.group.name"] == "shipping"
    assert plain(at_bank["commit shipped"].attributes)["db.system.name"] == "sqlite"


async def test_calls_do_not_wait_for_a_collector_that_hangs_and_each_span_is_exported_or_counted(
    tmp_path: Path, collector: Collector, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("OTEL_BSP_MAX_QUEUE_SIZE", "4")
    collector.open.clear()
    async with shop(tmp_path, trace_sample=1) as (client, nodes):
        for _ in range(30):
            assert (await client.post("/Shop/tip", json={"sku": "bug"})).status_code == 500
        dropped = counted(nodes[2], DROPPED)["queue_full"]
        assert dropped >= 30 - 2 * 4
        collector.open.set()
    arrived = [span for resource, span in collector.spans if resource["service.instance.id"] == "bank"]
    assert len(arrived) + dropped == 30
    assert {(span.status.code, span.status.message) for span in arrived} == {(2, "KeyError: 'bug'")}


async def test_spans_for_a_collector_that_is_away_are_counted_and_stay_on_the_node(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with socket.socket() as deaf:
        deaf.bind(("127.0.0.1", 0))
        monkeypatch.setenv("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT", f"http://127.0.0.1:{deaf.getsockname()[1]}/")
        monkeypatch.setenv("OTEL_EXPORTER_OTLP_TIMEOUT", "0.1")
        monkeypatch.setenv("OTEL_BSP_SCHEDULE_DELAY", "10")
        async with shop(tmp_path) as (client, nodes):
            response = await client.post("/Shop/tip", json={"sku": "tea"})
            await until(lambda: counted(nodes[2], DROPPED) == {"export_failed": 1})
            assert len((await finished(nodes[0], response.headers["x-request-id"])).rows) == 4


@pytest.mark.parametrize(
    ("variables", "exports", "ratio", "warning"),
    [
        ("", False, None, ""),
        ("TRACES_EXPORTER=otlp TRACES_SAMPLER=always_on", True, 1, ""),
        ("EXPORTER_OTLP_ENDPOINT=x TRACES_EXPORTER=none", False, None, ""),
        ("EXPORTER_OTLP_ENDPOINT=x SDK_DISABLED=True", False, None, ""),
        ("EXPORTER_OTLP_ENDPOINT=x EXPORTER_OTLP_PROTOCOL=grpc", False, None, "http/protobuf"),
        ("TRACES_SAMPLER=parentbased_traceidratio TRACES_SAMPLER_ARG=0.25", False, 0.25, ""),
        ("TRACES_SAMPLER=traceidratio TRACES_SAMPLER_ARG=nan", False, 1, "from 0 to 1"),
        ("TRACES_SAMPLER=xray", False, None, "ignoring"),
    ],
)
def test_the_standard_variables(
    *,
    variables: str,
    exports: bool,
    ratio: float | None,
    warning: str,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    for each in variables.split():
        monkeypatch.setenv(*f"OTEL_{each}".split("="))
    assert (otlp.wanted("TRACES"), otlp.sampling_ratio()) == (exports, ratio)
    assert warning in caplog.text if warning else not caplog.text
