"""`NodeRuns`: what the `Dispatcher` and the `Requeuer` need of the `Runner` that they work for."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from typing import Any

from ...kernel import Runtime
from ...ports.store import Commit
from .definition import WorkflowDefinition
from .records import RunHead
from .run import Run
from .runs import Runs
from .workload import RunLoad

__all__ = ["NodeRuns"]


class NodeRuns(Runs, ABC):
    """The runs of an app, on a node that works on some of them."""

    def __init__(self, runtime: Runtime, workflows: Mapping[str, WorkflowDefinition[..., Any]]) -> None:
        super().__init__(runtime, workflows)
        self.runs: dict[str, Run] = {}
        """Those that it works on, by path."""
        self.claiming: set[str] = set()
        """The paths of the runs that it is about to work on, if a commit succeeds."""
        self.workload: RunLoad = RunLoad(self.runs, runtime, workflows)

    @abstractmethod
    async def take(self, found: Sequence[tuple[RunHead, int]], also: Commit | None = None) -> None:
        """Take ready runs, in one commit with `also`. Raises `Conflict` unless they have these versions."""

    @abstractmethod
    async def refresh(self, path: str) -> None:
        """Interrupt a run that this node works on, if somebody else has changed its head."""

    @abstractmethod
    def share(self, ready_queue: str, workflow: str = "") -> None:
        """Let any node take from a ready queue, so that all take part."""
