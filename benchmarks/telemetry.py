"""What telemetry adds to a remote call, and how much memory spans take.

    python -m benchmarks.telemetry [--quick] [--json]

A caller and a node share this process and talk over TCP, with 64 calls in flight. Figures are the processor
time of both, including the threads that export to a collector in another process. No span is dropped. Metrics
cannot be turned off, so the baseline counts them too, but does not push them. The peer wraps the same call in
a client span and a server span of the OpenTelemetry SDK, with Coterie's tracing off.
"""

from __future__ import annotations

import asyncio
import gc
import os
import sys
import tempfile
import time
import tracemalloc
from collections.abc import Awaitable, Callable
from functools import partial
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any
from unittest.mock import patch

from coterie.node.tracing import TracingBlock
from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
from opentelemetry.sdk.trace import TracerProvider, sampling
from opentelemetry.sdk.trace.export import BatchSpanProcessor
from opentelemetry.trace import SpanKind
from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

from coterie import App
from coterie.kernel import NodeConfig
from coterie.kernel.telemetry.tracing import Tracer
from coterie.node import Node, connect
from coterie.ports.system import SystemClock

from ._harness import Goal, Row, Sample, compare, loop_factory, main, take_turns, worker

__all__ = ["TITLE", "run"]

TITLE = "What telemetry costs"
IN_FLIGHT = 64
ATTRIBUTES = {"rpc.system.name": "coterie", "rpc.method": "Echo/echo"}


class _Collector(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        self.rfile.read(int(self.headers["content-length"]))
        self.send_response_only(200)
        self.end_headers()


def _program(provider: TracerProvider | None) -> tuple[App, Callable[[int], Awaitable[int]]]:
    app, propagator = App("bench"), TraceContextTextMapPropagator()

    @app.service
    class Echo:
        async def echo(self, value: int) -> int:
            return value

        async def traced(self, value: int, carrier: dict[str, str]) -> int:
            with start("Echo/echo", propagator.extract(carrier), SpanKind.SERVER, ATTRIBUTES):
                return value

    async def traced(value: int) -> int:
        with start("Echo/echo", None, SpanKind.CLIENT, ATTRIBUTES):
            propagator.inject(carrier := dict[str, str]())
            return await client.traced(value, carrier)

    client = app.client(Echo)
    if provider is None:
        return app, client.echo
    start = provider.get_tracer("bench").start_as_current_span
    return app, traced


async def _measure(calls: int, settings: dict[str, Any], provider: TracerProvider | None) -> Sample:
    app, call = _program(provider)

    async def caller() -> None:
        for value in range(calls // IN_FLIGHT):
            await call(value)

    with tempfile.TemporaryDirectory() as data:
        node = Node(app, config := NodeConfig(data=data, http="off", **settings))
        await node.start()
        async with connect(app, config=config) as connection:
            await call(0)
            for runtime in (node.runtime, connection.runtime):  # Start the threads that export.
                if (tracer := runtime.operations.tracer) is not None:
                    tracer.start("warm-up", "internal", {}).end()
            await asyncio.sleep(0.1)
            gc.collect()  # Or this candidate pays for the garbage of the last one.
            began = time.process_time()
            await asyncio.gather(*(caller() for _ in range(IN_FLIGHT)))
            if provider is not None:
                provider.shutdown()
            for block in (*node.runtime.blocks, *connection.runtime.blocks):
                if isinstance(block, TracingBlock) and block.export is not None:
                    block.export.close(60)
                    if block.export.exported != block.tracer.recorded:
                        raise RuntimeError("spans were dropped, so the figure would be too low")
            spent_s = time.process_time() - began
        await node.close()
    return Sample(spent_s / calls * 1e6)


def _candidate(calls: int, collector: str = "", sdk: float = 0, **settings: Any) -> Sample:
    variables = {"OTEL_EXPORTER_OTLP_ENDPOINT": collector, "OTEL_BSP_MAX_QUEUE_SIZE": "1000000"}
    with patch.dict(os.environ, variables), asyncio.Runner(loop_factory=loop_factory) as runner:
        provider = None
        if sdk:
            provider = TracerProvider(sampling.ParentBasedTraceIdRatio(sdk))
            provider.add_span_processor(BatchSpanProcessor(OTLPSpanExporter()))
        return runner.run(_measure(calls, settings, provider))


def _memory(spans: int) -> Sample:
    tracemalloc.start()
    tracer = Tracer("node", SystemClock(), "", ratio=1, slow_s=1, incoming_per_s=0)
    for number in range(spans):
        tracer.start("Echo/echo", "server", ATTRIBUTES).end(KeyError(number) if number % 2 else None)
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    return Sample(peak / 1e6)


def run(quick: bool = False) -> list[Row]:
    """Measure calls at several rates of sampling, and the memory of a full buffer."""
    rounds, few, many = (3, 2560, 25_600) if quick else (15, 5120, 64_000)
    with worker("telemetry", "--collector") as (_, url):
        rare = {
            "tracing off": partial(_candidate, many, tracing="off"),
            "coterie, defaults": partial(_candidate, many),
            "coterie, 1 %, OTLP": partial(_candidate, many, url, trace_sample=0.01),
            "SDK, 1 %, OTLP": partial(_candidate, few, url, 0.01, tracing="off"),
        }
        always = {
            "coterie": partial(_candidate, few, trace_sample=1),
            "coterie, OTLP": partial(_candidate, few, url, trace_sample=1),
            "SDK, OTLP": partial(_candidate, few, url, 1, tracing="off"),
        }
        samples = take_turns(rare | always, rounds=rounds)
    added = {
        name: [
            Sample(on.value - off.value)
            for on, off in zip(samples.pop(name), samples["tracing off"], strict=True)
        ]
        for name in always
    }
    memory = {f"after {spans:,} spans": [_memory(spans)] for spans in (2 * many, 4 * many)}
    calls = partial(compare, in_flight=IN_FLIGHT, unit="µs")
    return [
        *calls("a call", samples, goals=[Goal("coterie, 1 %, OTLP", of="tracing off", at_most=1.05)]),
        *calls(
            "added to a sampled call",
            added,
            goals=[Goal(name, at_most=70) for name in ("coterie", "coterie, OTLP")],
        ),
        *compare(
            "peak memory of spans", memory, unit="MB", goals=[Goal(name, at_most=25) for name in memory]
        ),
    ]


if __name__ == "__main__":
    if sys.argv[1:] == ["--collector"]:
        server = ThreadingHTTPServer(("127.0.0.1", 0), _Collector)
        print(f"http://127.0.0.1:{server.server_port}", flush=True)
        server.serve_forever()
    main(TITLE, run, sys.argv[1:])
