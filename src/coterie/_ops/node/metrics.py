"""Collects a node's metrics, measures its event loop lag, and retains the last hour of history."""

import asyncio
from collections.abc import Callable, Iterable, Iterator
from operator import attrgetter
from typing import NoReturn

from coterie._core.concurrency.background import Background
from coterie._core.kernel.runtime import Runtime
from coterie._core.ports.usage import Usage, queues_of
from coterie._core.telemetry import Family, Histogram, Key, Reading, counter, gauge, gauges
from coterie._core.version import __version__

from ..http import Gateway, HttpServer
from ..reports import process
from ..reports.history import DETAIL, FRAME_S, SUMMARIES, MetricHistory, Snapshot
lazy from ..doctor.export import FindingsSampler

_PROBE_S = 0.25


class NodeMetrics:
    """The metrics of all parts of a node. `is_ready` returns whether the node should get traffic."""

    def __init__(self, runtime: Runtime, is_ready: Callable[[], bool]) -> None:
        self._gateway: Gateway | None = None
        self._server: HttpServer | None = None
        self._runtime = runtime
        self._is_ready = is_ready
        self._monotonic = runtime.ports.clock.monotonic
        self._began = self._monotonic()
        self._simulated = getattr(asyncio.get_running_loop(), "virtual_time", False)
        self._background = Background(runtime.ports.entropy.random, longest_pause_s=60)
        self._history = MetricHistory(
            Snapshot(self._began, cpu_s=0.0 if self._simulated else process.cpu_s())
        )
        self._lag = Histogram("coterie_loop_lag_seconds", "How late the event loop ran a timer.")
        self._worst_lag_s = 0.0
        self._findings: FindingsSampler | None = None
        DETAIL.answer(runtime, lambda period: self._history.detail(self._snapshot(), period))
        SUMMARIES.answer(runtime, lambda periods: self._history.summaries(self._snapshot(), periods))

    @property
    def uptime_s(self) -> float:
        """How long the node has been up."""
        return self._monotonic() - self._began

    def start(self) -> None:
        """Start sampling metrics in the background, unless the node is simulated."""
        if not self._simulated:
            self._background.run("sampling metrics", self._keep_sampling)

    async def close(self) -> None:
        """Stop sampling."""
        await self._background.stop()

    def include(self, gateway: Gateway, server: HttpServer | None = None) -> None:
        """Add a gateway's metrics. A gateway opens after the node, and has no `server` if it is mounted."""
        self._gateway = gateway
        self._server = server

    def collect(self, gateway: Iterable[Family] = ()) -> list[Family]:
        """Return all metrics of the node, including those of a `gateway`."""
        readings = self._readings()
        kinds = (kind for block in self._runtime.blocks for kind in block.work)
        families = [family for kind in kinds for family in kind.families(readings)]
        families += (*self._runtime.collect(), *self._own(), *self._engines(), *gateway)
        if self._runtime.node:
            families += self._sampled_findings()
        if not self._simulated:
            families += process.process_families()
        overflow = counter(
            "coterie_metric_overflows_total",
            "Updates that were counted under the label _other, because a metric had too many series.",
            sum(family.overflow for family in families),
        )
        return [*families, overflow]

    def _sampled_findings(self) -> Iterable[Family]:
        if self._findings is None:  # The doctor costs reads, so it begins only with the first scrape.
            self._findings = FindingsSampler(self._runtime)
            self._background.run("asking the doctor", self._findings.run)
        return self._findings.collect()

    def _own(self) -> Iterator[Family]:
        runtime = self._runtime
        queues = self._queues()
        yield gauges(
            "coterie_node_info",
            "Always 1. Its labels say which node this is.",
            ("app", "node", "zone", "version"),
            {(runtime.app.name, runtime.name, runtime.config.zone, __version__): 1},
        )
        yield gauge("coterie_node_ready", "Whether the node is ready for traffic.", self._is_ready())
        yield gauge("coterie_node_uptime_seconds", "How long the node has been up.", self.uptime_s)
        yield gauge(
            "coterie_oldest_wait_seconds",
            "How long work has waited without using attempts, as for an outage or a lock.",
            self._oldest_wait_s(),
        )
        yield self._lag.family()
        yield gauge("coterie_loop_tasks", "Tasks in the event loop.", len(asyncio.all_tasks()))
        yield gauges(
            "coterie_saturation_ratio",
            "How full a queue or pool is: 1 at its limit.",
            ("queue", "name"),
            {(each.queue, each.name): each.ratio for each in queues},
        )
        yield gauge(
            "coterie_history_bytes", "The size of the details in the last hour's metrics.", self._history.size
        )
        yield counter(
            "coterie_history_dropped_total",
            "Samples whose details were dropped for lack of room.",
            self._history.dropped,
        )

    def _oldest_wait_s(self) -> float:
        now = self._runtime.ports.clock.time()
        return now - min(now, *(block._stalled_since() or now for block in self._runtime.blocks))

    def _engines(self) -> Iterable[Family]:
        families: dict[str, Family] = {}  # The Store and the Log may be two engines of one kind.
        for engine in self._runtime.ports.engines:
            for key, value in engine.statistics().items():
                if not isinstance(value, str):
                    name = f"coterie_engine_{engine.name}_{key}"
                    kind = counter if key.endswith("_total") else gauge
                    families.setdefault(name, kind(name, f"{engine.name}: {key}.", value))
        return families.values()

    def _readings(self) -> dict[Key, Reading]:
        readings: dict[Key, Reading] = {}
        for block in self._runtime.blocks:
            for key, reading in block.readings():
                readings[key] = Reading.total((readings[key], reading)) if key in readings else reading
        return readings

    def _queues(self) -> list[Usage]:
        engines = [part for each in self._runtime.ports.engines for part in (each, each.store, each.log)]
        queues = queues_of(*self._runtime.blocks, *engines, self._gateway, self._server)
        # Among queues with the same labels, the dict keeps the last one, which is the fullest.
        emptiest_first = sorted(queues, key=attrgetter("ratio"))
        return list({(each.queue, each.name): each for each in emptiest_first}.values())

    def _snapshot(self) -> Snapshot:
        cpu_s, memory_bytes = (0.0, 0) if self._simulated else (process.cpu_s(), process.memory_bytes())
        return Snapshot(
            self._monotonic(), self._readings(), self._queues(), cpu_s, memory_bytes, self._worst_lag_s
        )

    async def _keep_sampling(self) -> NoReturn:
        time = asyncio.get_running_loop().time
        while True:
            frame_ends = time() + FRAME_S
            while (began := time()) < frame_ends:
                await asyncio.sleep(_PROBE_S)
                lag_s = max(0.0, time() - began - _PROBE_S)
                self._lag.observe((), lag_s)
                self._worst_lag_s = max(self._worst_lag_s, lag_s)
            self._history.record(self._snapshot())
            self._worst_lag_s = 0.0
