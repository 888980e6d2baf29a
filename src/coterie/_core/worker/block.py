"""Ties the worker to the lifecycle and the metrics of its node."""

import asyncio
from collections import Counter
from collections.abc import Iterable, Mapping

from ..concurrency.background import Background
from ..kernel.runtime import Block, Runtime
from ..ports.usage import Usage
from ..replay.definition import Definitions
from ..runs.client import Runs
from ..runs.external_pool import ExternalPool
from ..runs.ready_queues import EXTERNAL
from ..tasks.block import RUNS, WorkflowBlock
from ..telemetry import Family, Key, Reading, gauge
from .metrics import BacklogSampler
from .worker import Worker


class WorkerBlock(Block):
    """Runs the tasks and workflows of an app. It opens right after the `WorkflowBlock`."""

    name = "workflows"
    order = WorkflowBlock.order

    def __init__(self, runtime: Runtime) -> None:
        super().__init__(runtime)
        self.worker: Worker
        self._background = Background(runtime.ports.entropy.random)
        self._sampling: asyncio.Task[None] | None = None
        self._is_open = False

    async def open(self) -> None:
        runs = self.runtime.bindings[Runs]
        self.worker = Worker(runs)
        self._is_open = True
        self._executors = self.worker.active.executors
        self._definitions = self.runtime.bindings[Definitions]
        self._sampler = BacklogSampler(runs)
        runs.attach(self.worker)
        names = sorted(self._definitions)
        if self.runtime.bindings.get(ExternalPool) is None:
            names = [name for name in names if self._definitions[name].pool != EXTERNAL]
        self.runtime.workflows = tuple(names)

    async def prepare(self) -> None:
        await self.worker.prepare()

    async def run(self) -> None:
        self.worker.run()

    async def retire(self) -> None:
        await self.worker.retire()

    async def drain(self, timeout_s: float) -> None:
        await self.worker.drain(timeout_s)

    async def _finish_steps(self) -> None:
        await self.worker.finish_steps()

    async def leave(self) -> None:
        await self.worker.leave()
        await self._background.stop()

    async def leave_later(self, exit_s: float) -> None:
        self.worker.warn_of_interruptions()

    def progress(self) -> float:
        return self.worker.active.begun

    async def close(self) -> None:
        if self._is_open:
            await self.worker.close()
        await self._background.stop()

    @property
    def pending(self) -> int:
        return sum(executor.steps.busy for executor in self._executors.values())

    def readings(self) -> Iterable[tuple[Key, Reading]]:
        running = Counter(executor.writer.run.workflow for executor in self._executors.values())
        for name, meter in self.worker.metrics.meters.items():
            yield (RUNS.name, name), meter.reading(running[name])

    def queues(self) -> Iterable[Usage]:
        yield self.worker.capacity.usage
        yield from self._sampler.slots.values()
        yield self.runtime.thread_slots.usage

    def _stalled_since(self) -> float | None:
        return self._sampler.stalled_since  # Runs store their stalls, so this covers the whole app.

    def collect(self) -> Iterable[Family]:
        if self._sampling is None and not self.worker.is_leaving:
            # Counting costs Store reads, so it begins only with the first metrics scrape.
            self._sampling = self._background.run("counting runs", self._sampler.run)
        yield self.worker.metrics.events.family()
        yield gauge("coterie_workflow_runs", "Runs that this node works on.", len(self._executors))
        yield from self._sampler.collect()

    def status(self) -> Mapping[str, int]:
        """Return how many runs the node works on, if there are any."""
        if not self._executors:
            return {}
        return {"runs": len(self._executors)}
