"""The interface that the `Dispatcher` and the `Requeuer` need from the `Runner` that they work for."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from typing import Any

from ..kernel.runtime import Runtime
from ..ports.store import Commit
from ..replay.definition import WorkflowDefinition
from ..runs.client import Runs
from ..runs.state import RunHead
from .capacity import RunLoad
from .step_executor import Run

__all__ = ["NodeRuns"]


class NodeRuns(Runs, ABC):
    """The runs of an app, on a node that works on some of them."""

    def __init__(self, runtime: Runtime, workflows: Mapping[str, WorkflowDefinition[..., Any]]) -> None:
        super().__init__(runtime, workflows)
        self.runs: dict[str, Run] = {}
        """The runs that this node works on, by path."""
        self.claiming: set[str] = set()
        """The paths of the runs that this node is claiming, while the commit is in flight."""
        self.workload: RunLoad = RunLoad(self.runs, runtime, workflows)

    @abstractmethod
    async def take(self, found: Sequence[tuple[RunHead, int]], also: Commit | None = None) -> None:
        """Claim ready runs in one commit with `also`. Raises `Conflict` if a head's version has changed."""

    @abstractmethod
    async def refresh(self, path: str) -> None:
        """Interrupt a run that this node works on, if another party has changed its head."""
