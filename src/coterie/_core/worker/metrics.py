"""The metrics of runs: those that this node has worked on, and samples of the whole app's backlog."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from contextlib import suppress
from typing import NoReturn

from ..effects import OUTAGES
from ..errors import CoterieError, TimedOut
from ..ports.usage import Usage
from ..replay.definition import Definitions
from ..runs.causes import Cause
from ..runs.client import Runs
from ..runs.filters import Filter
from ..runs.queues import DEFAULT, TICKS, Queue
from ..runs.search import waiting_since
from ..runs.state import RunRecord, Status
from ..tasks.block import RUNS
from ..telemetry import Counter, Family, Key, Meter, gauges

__all__ = ["BacklogSampler", "RunMetrics"]

_SAMPLE_S = 30.0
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


class BacklogSampler:
    """Periodically counts the parked and queued runs in the engine."""

    def __init__(self, runs: Runs) -> None:
        self.slots: dict[str, Usage] = {}
        self._runs = runs
        self._parked: dict[Key, float] = {}
        self._queued: dict[Key, float] = {}
        self._lag_s: dict[Key, float] = {}

    async def run(self) -> NoReturn:
        """Take samples, forever."""
        while True:
            # Keep the last counts on failure, so that an outage does not resolve an alert.
            with suppress(CoterieError):
                await self._sample()
            await asyncio.sleep(_SAMPLE_S)

    async def _sample(self) -> None:
        runs = self._runs
        parked = await runs.storage.count(Filter(statuses=(Status.PARKED,)))
        self._parked[()] = parked.total()
        declared = runs.runtime.app.declared(Queue)
        waiting = {name: await waiting_since(runs, name, _MAX_QUEUED) for name in await self._queue_names()}
        waiting.setdefault(DEFAULT, []).extend(await waiting_since(runs, "", _MAX_QUEUED))
        now = runs.clock.time()
        for name, since in waiting.items():
            self._queued[name,] = min(len(since), _MAX_QUEUED)
            self._lag_s[name,] = max(0.0, now - min(since, default=now))
        for name in declared:
            queue = runs.queue_in_force(name)
            if queue.concurrency is not None:
                taken = await runs.storage.slots(name)
                self.slots[name] = Usage("workflow_queue", name, len(taken), queue.concurrency)

    async def _queue_names(self) -> list[str]:
        """Return the queues to count. Nobody declares Celery's, and one that has emptied must fall to 0."""
        names = {*self._runs.runtime.app.declared(Queue), *(name for (name,) in self._queued)}
        names.update(ready.queue for ready in await self._runs.storage.ready_queues())
        return sorted(names - {"", TICKS.name})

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
