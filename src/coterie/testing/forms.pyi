"""The types of `.sync`. Do not edit: `python docs/generate.py` writes this file."""

from contextlib import AbstractContextManager
from typing import Any, Self

from coterie import Node, Workflow

class _Form:
    @property
    def sync(self) -> Self: ...

class BlockingCluster(_Form):
    @property
    def nodes(self) -> list[Node]: ...
    def run_until_idle(self, timeout_s: float = 30.0) -> None:
        """Wait until no run is under way or due, and all events and rows of outboxes are dealt with."""
    def started(self, task: Workflow[..., Any], *, timeout_s: float = 30.0) -> list[dict[str, object]]:
        """Return the arguments, by name, of each run of a task or a workflow, the oldest run first."""
    def add(self, *, zone: str = "", weight: float | None = None, queues: str = "") -> Node:
        """Start one more node and return it. The parameters are the settings of these names."""
    def restart(self, node: Node) -> Node:
        """Start a node that was killed or stopped again, with its name and its disk. Return the new node."""
    def add_edge(self, name: str, sync: str) -> Node:
        """Start an edge node that syncs `sync`, such as `"hours=hall-7/"`. Use its handles with `on`."""
    @staticmethod
    def on(node: Node) -> AbstractContextManager[None]:
        """Let the app's handles lead to `node` within the `with`."""
    def stop(self, index: int) -> Node:
        """End a node as SIGTERM would: it drains, and leaves the cluster."""
    def kill(self, index: int) -> Node:
        """End a node as a crash would: its calls are lost, and its lease ends only in its own time."""
