"""How a node runs workflows."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from ..ports.store import Entry
from ..runtime import Block, Declarations, NodeConfig, Requirement, Runtime
from ..telemetry import Family, gauge
from .keys import Keys
from .runner import Runner
from .runs import Runs
from .workflow import Workflow

__all__ = ["WorkflowBlock"]


class WorkflowBlock(Block):
    """Runs the workflows of an app. Without any, it does nothing."""

    name = "workflows"

    def __init__(self, runtime: Runtime) -> None:
        super().__init__(runtime)
        self._runner: Runner | None = None

    @classmethod
    def requires(cls, app: Declarations) -> Iterable[Requirement]:
        if app.declared(Workflow):
            yield Requirement(what=f"the app {app.name!r}, which declares workflows,", several_keys=True)

    @classmethod
    def retention_s(cls, app: str, config: NodeConfig, entry: Entry) -> float:
        return config.runs_s if entry.key.startswith(Keys(app).all) else 0.0

    async def open(self) -> None:
        workflows = self.runtime.app.declared(Workflow)
        if workflows and self.runtime.node:
            self._runner = Runner(self.runtime, workflows)
            self.runtime.workflows = tuple(sorted(workflows))
        if workflows:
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
        await self.close()  # Other nodes take over the runs as soon as this one has left the cluster.

    async def close(self) -> None:
        if self._runner is not None:
            await self._runner.close()

    def collect(self) -> Iterable[Family]:
        if self._runner is not None:
            yield self._runner.events.family()
            yield gauge("coterie_workflow_runs", "Runs that this node works on.", len(self._runner.runs))

    def status(self) -> Mapping[str, Any]:
        """Return how many runs the node works on, if there are any."""
        return {"runs": len(self._runner.runs)} if self._runner is not None and self._runner.runs else {}
