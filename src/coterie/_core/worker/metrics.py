"""The metrics of runs: those that this node has worked on, and samples of the whole app's backlog."""

import asyncio
from collections.abc import Iterable
from contextlib import suppress
from typing import NoReturn

import msgspec
from msgspec.structs import replace

from ..effects import OUTAGES
from ..errors import Conflict, CoterieError, TimedOut
from ..ports.store import Check, Commit, Put, version_of
from ..ports.usage import Usage
from ..replay.definition import Definitions
from ..runs.causes import Cause
from ..runs.client import Runs
from ..runs.filters import Filter
from ..runs.queues import DEFAULT, TICKS, Queue, served_as
from ..runs.stalls import oldest_stall_time
from ..runs.state import RunRecord, Status
from ..tasks.block import RUNS
from ..telemetry import Counter, Family, Key, Meter, gauges

_SAMPLE_S = 30.0
_READ_S = 5.0
_MAX_QUEUED = 10_000


class RunMetrics:
    """Counts what happens to runs on this node."""

    def __init__(self, runs: Runs) -> None:
        self.events: Counter = Counter(
            "coterie_workflow_events_total",
            "Runs of workflows: started, claimed, and how they ended.",
            ("workflow", "event"),
        )
        self._definitions = runs.runtime.bindings[Definitions]
        self.meters: dict[str, Meter] = {name: Meter(RUNS) for name in self._definitions}
        self._runs = runs

    def count(self, run: RunRecord, event: str) -> None:
        """Count an event, such as "started"."""
        self.events.add((run.workflow, event))

    def record_stop(self, run: RunRecord, last_step_error: Cause | None) -> None:
        """Count a run that has left this node in its current state."""
        self.count(run, str(run.status))
        meter = self.meters[run.workflow]
        if run.is_settled:
            meter.count += 1
        if run.status in {Status.FAILED, Status.PARKED}:
            meter.errors += 1
        # A stored chunk has the number of its failed inputs, but not whether their errors are declared.
        if run.outcome.failed_inputs and last_step_error is not None:
            outage = any(last_step_error.code == error.code for error in (*OUTAGES, TimedOut))
            self._runs.runtime.failures.add("batch", run.workflow, meter, str(last_step_error), outage=outage)
        if run.has_ended:
            meter.ended(run.running_s(run.outcome.ended, has_body=self._definitions[run.workflow].has_body))


class _Sample(msgspec.Struct, frozen=True):
    """The figures of the whole app, by the name of the queue, as the Store has them."""

    begun_at: float = 0.0
    """When a node last began to count. It may have failed."""
    counted_at: float = 0.0
    parked: int = 0
    queued: dict[str, int] = {}
    lag_s: dict[str, float] = {}
    slots: dict[str, int] = {}
    stalled_since: float | None = None


class BacklogSampler:
    """Periodically counts the parked and queued runs in the engine.

    The first node that finds the stored sample too old replaces it, and the others only read it. So any node
    can report the backlog, and the cost of counting does not grow with their number.
    """

    def __init__(self, runs: Runs) -> None:
        self.slots: dict[str, Usage] = {}
        self.stalled_since: float | None = None
        self._runs = runs
        self._parked: dict[Key, float] = {}
        self._queued: dict[Key, float] = {}
        self._lag_s: dict[Key, float] = {}

    async def run(self) -> NoReturn:
        """Keep the figures current, forever."""
        while True:
            # Keep the last counts on failure, so that an outage does not resolve an alert.
            with suppress(CoterieError):
                await self._refresh()
            await asyncio.sleep(_READ_S)

    async def _refresh(self) -> None:
        entry = await self._runs.store.get(self._runs.keys.backlog_sample)
        sample = _Sample()
        if entry is not None:
            sample = msgspec.json.decode(entry.value, type=_Sample)
        now = await self._runs.clock.now()
        if abs(now - sample.begun_at) >= _SAMPLE_S:
            with suppress(Conflict):  # Another node is counting.
                version = await self._save(replace(sample, begun_at=now), version_of(entry))
                sample = await self._count()
                await self._save(sample, version)
        if now - sample.counted_at < 2 * _SAMPLE_S:
            self._show(sample)

    async def _save(self, sample: _Sample, version: int) -> int:
        key = self._runs.keys.backlog_sample
        put = Put(key, msgspec.json.encode(sample))
        return await self._runs.store.commit(Commit((put,), checks=(Check(key, version),), relaxed=True))

    async def _count(self) -> _Sample:
        runs = self._runs
        parked = await runs.storage.count(Filter(statuses=(Status.PARKED,)))
        fronts = await runs.storage.fronts(_MAX_QUEUED)
        stalled_since = await oldest_stall_time(runs)
        now = runs.clock.time()
        sample = _Sample(begun_at=now, counted_at=now, parked=parked.total(), stalled_since=stalled_since)
        for front in fronts:
            if front.ready.queue != TICKS.name:
                name = served_as(front.ready.queue)
                sample.queued[name] = min(sample.queued.get(name, 0) + front.runs, _MAX_QUEUED)
                sample.lag_s[name] = max(sample.lag_s.get(name, 0.0), now - front.oldest.time)
        for name in self._concurrencies():
            occupancy = await runs.storage.occupancy(runs.queue_in_force(name), now)
            sample.slots[name] = await occupancy.shares()
        return sample

    def _concurrencies(self) -> dict[str, int]:
        queues = map(self._runs.queue_in_force, self._runs.runtime.app.declared(Queue))
        return {queue.name: queue.concurrency for queue in queues if queue.concurrency is not None}

    def _show(self, sample: _Sample) -> None:
        self._parked[()] = sample.parked
        self.stalled_since = sample.stalled_since
        # Nobody declares Celery's queues, and one that has emptied must fall to 0.
        shown = [name for (name,) in self._queued]
        for name in {DEFAULT, *self._runs.runtime.app.declared(Queue), *shown, *sample.queued} - {TICKS.name}:
            self._queued[name,] = sample.queued.get(name, 0)
            self._lag_s[name,] = sample.lag_s.get(name, 0.0)
        for name, concurrency in self._concurrencies().items():
            if name in sample.slots:  # The node that has counted may not know a new queue.
                self.slots[name] = Usage("workflow_queue", name, sample.slots[name], concurrency)

    def collect(self) -> Iterable[Family]:
        """Yield the latest samples."""
        yield gauges("coterie_workflows_parked", "Parked runs of the whole app.", (), self._parked)
        yield gauges(
            "coterie_workflows_queued",
            "Runs of the whole app that wait in a queue, up to 10,000.",
            ("queue",),
            self._queued,
        )
        yield gauges(
            "coterie_workflows_lag_seconds",
            "How long the oldest queued run has waited.",
            ("queue",),
            self._lag_s,
        )
