"""A node pushes its metrics to a collector, also to one that hangs or is away."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any

import pytest
from measured_shop import running, shop, until, value
from opentelemetry.proto.collector.metrics.v1.metrics_service_pb2 import ExportMetricsServiceRequest
from opentelemetry.proto.metrics.v1.metrics_pb2 import AGGREGATION_TEMPORALITY_CUMULATIVE


class Receiver(BaseHTTPRequestHandler):
    server: Any

    def do_POST(self) -> None:
        request = ExportMetricsServiceRequest.FromString(self.rfile.read(int(self.headers["content-length"])))
        self.server.awake.wait()
        [pushed] = request.resource_metrics
        self.server.resource = {each.key: each.value.string_value for each in pushed.resource.attributes}
        self.server.metrics = {each.name: each for each in pushed.scope_metrics[0].metrics}
        self.send_response_only(200)
        self.end_headers()


@pytest.fixture
def collector(monkeypatch: Any) -> Iterator[Any]:
    with HTTPServer(("127.0.0.1", 0), Receiver) as server:
        server.awake = threading.Event()
        threading.Thread(target=server.serve_forever, args=(0.02,)).start()
        monkeypatch.setenv("OTEL_EXPORTER_OTLP_METRICS_ENDPOINT", f"http://127.0.0.1:{server.server_port}")
        monkeypatch.setenv("OTEL_EXPORTER_OTLP_TIMEOUT", "600")
        monkeypatch.setattr("coterie._ops.node.metrics._FLUSH_S", 600)
        yield server
        server.awake.set()
        server.shutdown()


async def test_a_node_that_stops_pushes_everything(tmp_path: Path, collector: Any) -> None:
    collector.awake.set()
    async with running(tmp_path) as node:
        await shop.buy(1)
        names = {each.name for each in node.metrics.collect() if each.samples}
    assert names | {"coterie_http_requests_running"} <= collector.metrics.keys()
    assert (collector.resource["service.name"], collector.resource["service.instance.id"]) == ("shop", "a")
    calls = collector.metrics["coterie_calls_total"].sum
    assert (calls.is_monotonic, calls.aggregation_temporality) == (True, AGGREGATION_TEMPORALITY_CUMULATIVE)
    [buy] = [
        each
        for each in collector.metrics["coterie_call_duration_seconds"].histogram.data_points
        if each.count
    ]
    assert [each.value.string_value for each in buy.attributes] == ["Shop", "Shop.buy"]
    assert (sum(buy.bucket_counts), len(buy.bucket_counts)) == (1, len(buy.explicit_bounds) + 1)
    assert buy.start_time_unix_nano < buy.time_unix_nano


async def test_calls_continue_while_the_collector_hangs(
    tmp_path: Path, collector: Any, monkeypatch: Any
) -> None:
    monkeypatch.setenv("OTEL_METRIC_EXPORT_INTERVAL", "50")
    async with running(tmp_path) as node:
        calls = 0
        while value(node, "metric_pushes_total", "dropped") < 3:
            calls += await shop.buy(1)
        assert value(node, "metric_pushes_total", "sent") == 0
        collector.awake.set()
        await until(lambda: value(node, "metric_pushes_total", "sent"))
    assert sum(each.as_double for each in collector.metrics["coterie_calls_total"].sum.data_points) == calls


@pytest.mark.parametrize("endpoint", ["http://127.0.0.1:1", "no url"])
async def test_pushes_to_an_unreachable_collector_are_counted(
    tmp_path: Path, monkeypatch: Any, endpoint: str
) -> None:
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_METRICS_ENDPOINT", endpoint)
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_TIMEOUT", "0.1")
    async with running(tmp_path) as node:
        await until(lambda: value(node, "metric_pushes_total", "failed"))
        assert await shop.buy(1) == 1
