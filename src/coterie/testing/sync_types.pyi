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
        """Wait until no run is in progress or due, and all events and outbox rows have been processed."""
    def started(self, task: Workflow[..., Any], *, timeout_s: float = 30.0) -> list[dict[str, object]]:
        """Return the arguments of each run of a task or workflow, as dicts by parameter name, oldest first."""
    def add(self, *, zone: str = "", weight: float | None = None, queues: str = "") -> Node:
        """Start one more node and return it. The parameters are the node settings of the same names."""
    def restart(self, node: Node) -> Node:
        """Restart a killed or stopped node with the same name and disk. Return the new `Node`."""
    def add_edge(self, name: str, sync: str) -> Node:
        """Start an edge node that syncs `sync`, such as `"hours=hall-7/"`."""
    @staticmethod
    def on(node: Node) -> AbstractContextManager[None]:
        """Make the app's handles act on `node` inside the `with` block."""
    def stop(self, index: int) -> Node:
        """Stop a node as SIGTERM would: it drains and leaves the cluster."""
    def kill(self, index: int) -> Node:
        """Kill a node as a crash would: its calls are lost, and its locks are left to expire."""
