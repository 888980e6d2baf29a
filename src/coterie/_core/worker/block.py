"""The block that runs workflows and tasks on a node, and reports their metrics."""

from __future__ import annotations

import asyncio
import sys
from collections import Counter
from collections.abc import Iterable, Mapping
from contextlib import suppress
from functools import partial
from typing import Any, NoReturn

from ..cluster.timers import Timers
from ..concurrency.background import Background
from ..errors import CoterieError
from ..kernel.declarations import Declarations
from ..kernel.requirement import Requirement
from ..kernel.runtime import Block, Runtime
from ..kernel.settings.config import NodeConfig
from ..ports.store import Entry
from ..ports.usage import Usage
from ..processes import WorkerProgram, Workers
from ..runs.client import Runs
from ..runs.keys import RunKeys, path_in_index
from ..runs.queues import DEFAULT, OwnDeclarations, Queue
from ..runs.search import waiting_since
from ..runs.state import read_head
from ..storage.reading import read_all
from ..tasks.task import Task
from ..tasks.workflow import Workflow
from ..telemetry import Family, Key, Reading, gauge, gauges
from .capacity import THREADS
from .worker import RUNS, Runner

__all__ = ["WorkflowBlock", "definitions_of"]

_SAMPLE_S = 30.0
_MAX_COUNTED = 1000
_MAX_QUEUED = 10_000


def definitions_of(app: Declarations) -> Mapping[str, Workflow[..., Any]]:
    """Return everything that can have runs, by name: an app's tasks, workflows and scheduled functions."""
    return {**app.declared(Workflow), **app.state(OwnDeclarations)}


_MAX_TIMERS_CHECKED = 100
"""How many upcoming timers `unfinished` examines, on behalf of a test, to find tasks that await a retry."""


class WorkflowBlock(Block):
    """Runs the workflows of an app."""

    name = "workflows"
    work = (RUNS,)
    order = 40

    def __init__(self, runtime: Runtime) -> None:
        super().__init__(runtime)
        self._runner: Runner | None = None
        self._workers: Workers | None = None
        self._background = Background(runtime.ports.entropy.random)
        self._sampling: asyncio.Task[None] | None = None
        self._parked: dict[Key, float] = {}
        self._queued: dict[Key, float] = {}
        self._lag_s: dict[Key, float] = {}
        self._slots: dict[str, Usage] = {}

    @classmethod
    def requires(cls, app: Declarations) -> Iterable[Requirement]:
        yield Requirement(what=f"the app {app.name!r}, which declares workflows,", several_keys=True)

    @classmethod
    def retention_s(cls, app: str, config: NodeConfig, entry: Entry) -> float:
        return config.runs_s if entry.key.startswith(RunKeys(app).all) else 0.0

    async def open(self) -> None:
        workflows = definitions_of(self.runtime.app)
        jobs = [each.job for each in workflows.values() if isinstance(each, Task) and each.job is not None]
        if jobs:
            modules = self.runtime.app.presence.imports | {job.module: job.file for job in jobs}
            config = self.runtime.config
            program = WorkerProgram(
                [*sys.path], modules, self.runtime.name, config.log_level, config.log_format
            )
            self._workers = Workers(
                config.worker_count, program, keeps_idle=any(job.keeps_workers for job in jobs)
            )
            self.runtime.bindings[Workers] = self._workers
        if self.runtime.node:
            self._runner = Runner(self.runtime, workflows)
            self.runtime.workflows = tuple(sorted(workflows))
        self.runtime.bindings[Runs] = self._runner or Runs(self.runtime, workflows)

    async def prepare(self) -> None:
        if self._runner is not None:
            self._runner.prepare()

    async def run(self) -> None:
        if self._runner is not None:
            self._runner.run()

    async def retire(self) -> None:
        if self._runner is not None:
            await self._runner.retire()

    async def drain(self, timeout_s: float) -> None:
        if self._runner is not None:
            await self._runner.drain(timeout_s)

    async def leave(self) -> None:
        if self._runner is not None:
            await self._runner.leave()
        await self.close()

    @property
    def pending(self) -> int:
        return 0 if self._runner is None else sum(run.busy for run in self._runner.runs.values())

    async def unfinished(self) -> Iterable[str]:
        runs = self.runtime.bindings[Runs]
        found = [*(await Timers(runs.store, runs.clock, runs.keys.timers).due(1)).entries]
        for prefix in (runs.keys.ready, runs.keys.owned):
            found += (await runs.store.scan(prefix, limit=1)).entries
        for entry in (await runs.store.scan(runs.keys.timers, limit=_MAX_TIMERS_CHECKED)).entries:
            stored = await runs.store.get(runs.keys.head(path_in_index(entry.key)))
            head = stored and read_head(stored.value)
            # A task that is backing off before a retry.
            if head and head.began and isinstance(runs.workflows.get(head.workflow), Task):
                found.append(entry)
        return [f"the run {path_in_index(entry.key)}" for entry in found]

    async def close(self) -> None:
        if self._runner is not None:
            await self._runner.close()
        if self._workers is not None:
            await self._workers.close()
        await self._background.stop()

    def readings(self) -> Iterable[tuple[Key, Reading]]:
        if self._runner is not None:
            runs = Counter(run.head.workflow for run in self._runner.runs.values())
            for name, meter in self._runner.meters.items():
                yield (RUNS.name, name), meter.reading(runs[name])

    def queues(self) -> Iterable[Usage]:
        if self._runner is not None:
            yield from (self._runner.workload.usage, *self._slots.values())
            if any(each.pool == THREADS for each in self._runner.workflows.values()):
                yield Usage("workflows", "threads", self.runtime.threads.busy, self.runtime.threads.size)
        if self._workers is not None and self._workers.size:
            yield self._workers.usage

    def collect(self) -> Iterable[Family]:
        if (runner := self._runner) is None:
            return
        if self._sampling is None and not runner.workload.leaving:
            # Counting costs Store reads, so it begins only with the first metrics scrape.
            self._sampling = self._background.run("counting runs", partial(self._keep_sampling, runner))
        yield runner.events.family()
        yield gauge("coterie_workflow_runs", "Runs that this node works on.", len(runner.runs))
        yield gauges(
            "coterie_workflows_parked", "Parked runs of the whole app, up to 1,000.", (), self._parked
        )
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

    async def _keep_sampling(self, runner: Runner) -> NoReturn:
        declared = self.runtime.app.declared(Queue)
        indexes = {name: [runner.keys.ready_queue(name)] for name in declared}
        indexes.setdefault(DEFAULT, []).extend(runner.keys.default_backlog)
        while True:
            # Keep the last counts on failure, so that an outage does not resolve an alert.
            with suppress(CoterieError):
                parked = await runner.store.scan(runner.keys.parked, limit=_MAX_COUNTED)
                self._parked[()] = len(parked.entries)
                for name, prefixes in indexes.items():
                    since, now = await waiting_since(runner, prefixes, _MAX_QUEUED), runner.clock.time()
                    self._queued[name,] = min(len(since), _MAX_QUEUED)
                    self._lag_s[name,] = max(0.0, now - min(since, default=now))
                for name, queue in declared.items():
                    taken = len(await read_all(runner.store, runner.keys.slots(name)))
                    self._slots[name] = Usage("workflow_queue", name, taken, queue.concurrency)
            await asyncio.sleep(_SAMPLE_S)

    def status(self) -> Mapping[str, Any]:
        """Return how many runs the node works on, if there are any."""
        return {"runs": len(self._runner.runs)} if self._runner is not None and self._runner.runs else {}
