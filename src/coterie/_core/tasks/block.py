"""The block that lets a node or a connection start and control runs. Nodes also have a `Worker`."""

import math
import sys
from collections.abc import Iterable, Mapping
from typing import Any

from ..kernel.declarations import Declarations
from ..kernel.requirement import Requirement
from ..kernel.runtime import Block, Runtime
from ..kernel.settings.config import NodeConfig
from ..ports.run_table import is_run_key
from ..ports.store import Entry
from ..ports.usage import Usage
from ..processes import WorkerProgram, Workers
from ..replay.definition import Definitions
from ..runs.admission import obstacles_of_queued
from ..runs.client import Runs, kept_s
from ..runs.encoding import decode_readable
from ..runs.expiry import usual_retention_s
from ..runs.filters import Filter
from ..runs.key_limits import StoredKeyLimits
from ..runs.keys import RunKeys
from ..runs.queues import KeysOfQueues, OwnDeclarations
from ..runs.search import due_runs
from ..runs.state import Status
from ..telemetry import WorkKind
from .task import TaskDefinition
from .workflow import DeclaredWorkflow, declared_workflows

RUNS: WorkKind = WorkKind(
    name="workflow",
    title="Runs",
    labels=("workflow",),
    count=("coterie_workflows_total", "Runs that ended or were parked on the node."),
    errors=("coterie_workflow_errors_total", "Runs that failed or were parked."),
    duration=("coterie_workflow_duration_seconds", "Running time of a workflow, or a task's last attempt."),
    buckets_s=(0.01, 0.03, 0.1, 0.3, 1, 3, 10, 30, 100, 300, 1200, 3600, 21_600, 86_400, 604_800, 2_592_000),
)


def definitions_of(app: Declarations) -> Mapping[str, DeclaredWorkflow[..., Any]]:
    """Return everything that can have runs, by name: an app's tasks, workflows and scheduled functions."""
    return {**declared_workflows(app), **app.state(OwnDeclarations)}


class WorkflowBlock(Block):
    """Binds the `Runs` and the `Definitions` of an app, and the processes for tasks with `process=True`."""

    name = "runs"
    work = (RUNS,)
    order = 40

    def __init__(self, runtime: Runtime) -> None:
        super().__init__(runtime)
        self._processes: Workers | None = None

    @classmethod
    def requires(cls, app: Declarations) -> Iterable[Requirement]:
        yield Requirement(what=f"the app {app.name!r}, which declares workflows,", several_keys=True)

    @classmethod
    def retention_s(cls, app: str, config: NodeConfig, entry: Entry) -> float:
        if not entry.key.startswith(RunKeys(app).all):
            return 0.0
        runs = decode_readable({entry.key: entry.value}) if is_run_key(entry.key) else []
        return max([kept_s(config), *(usual_retention_s(config, run) for run in runs)])

    async def open(self) -> None:
        runtime = self.runtime
        definitions = definitions_of(runtime.app)
        for definition in definitions.values():
            definition.check_types()
        runtime.bindings[Definitions] = Definitions(definitions)
        runtime.bindings[Runs] = runs = Runs(runtime)
        runtime.bindings[KeysOfQueues] = StoredKeyLimits(runs)
        jobs = [
            each.job
            for each in definitions.values()
            if isinstance(each, TaskDefinition) and each.job is not None
        ]
        if jobs:
            config = runtime.config
            framework = runtime.app._presence.framework
            modules = framework.worker_imports() | {job.module: job.file for job in jobs}
            program = WorkerProgram(
                list(sys.path), modules, runtime.name, config.log_level, config.log_format
            )
            self._processes = Workers(config.worker_count, program)
            runtime.bindings[Workers] = self._processes

    async def leave(self) -> None:
        await self.close()

    async def close(self) -> None:
        if self._processes is not None:
            await self._processes.close()

    def queues(self) -> Iterable[Usage]:
        if self._processes is not None and self._processes.size:
            yield self._processes.usage

    async def unfinished(self) -> Iterable[str]:
        runs = self.runtime.bindings[Runs]
        paths = [timer.path for timer in await due_runs(runs, await runs.clock.now(), limit=1)]
        for owner in await runs.storage.owners():
            paths.extend(run.path for run in (await runs.storage.owned_by(owner))[:1])
        retrying = await runs.storage.count(Filter(statuses=(Status.RETRYING,)))
        queued = [front.oldest.path for front in await runs.storage.fronts(limit=1)]
        if queued and not paths and not retrying:  # A paused key, or a run that waits, may hold them back.
            found = await obstacles_of_queued(runs)
            queued = [run.path for run, each in found if each is None or each.until < math.inf][:1]
        return [f"the run {path}" for path in (*paths, *queued)] + [
            f"the retry of {task}" for task, _ in retrying
        ]
