"""The types of `.sync`. Do not edit: `python docs/generate.py` writes this file."""

from collections.abc import Mapping
from contextlib import AbstractContextManager
from datetime import datetime, timedelta
from typing import Any, Self

from coterie import App, Node, Workflow
from coterie.events import Topic

class _Form:
    @property
    def sync(self) -> Self: ...

class BlockingCluster(_Form):
    @property
    def nodes(self) -> list[Node]: ...
    def of(self, app: App) -> BlockingCluster:
        """Return the cluster of one of the test's apps, with which to kill, add or inspect its nodes."""
    def run_until_idle(self, timeout_s: float | timedelta = 30.0) -> None:
        """Wait until no app has a run that is in progress or due, or an unprocessed event or outbox row."""
    def advance(self, to: float | timedelta | datetime, *, timeout_s: float | timedelta = 60.0) -> None:
        """Skip time, and do the work that falls due on the way, in its order."""
    def started(
        self, task: Workflow[..., Any], *, timeout_s: float | timedelta = 30.0
    ) -> list[dict[str, object]]:
        """Return the arguments of each run of a task or workflow, as dicts by parameter name, oldest first."""
    def feed[E](
        self,
        topic: Topic[E],
        event: E | bytes,
        *,
        key: str | bytes | None = None,
        headers: Mapping[str, str | bytes] | None = None,
    ) -> None:
        """Add an event to an external topic, as another program would. `published` leaves it out."""
    def published[E](self, topic: Topic[E], *, timeout_s: float | timedelta = 30.0) -> list[E]:
        """Return the events that the app has published to a topic, oldest first."""
    def add(self, *, zone: str = "", queues: str = "") -> Node:
        """Start one more node and return it. The parameters are the node settings of the same names."""
    def restart(self, node: Node) -> Node:
        """Restart a killed or stopped node with the same name and disk. Return the new `Node`."""
    def add_edge(self, name: str, sync: str) -> Node:
        """Start an edge node that syncs `sync`, such as `"hours=hall-7/"`."""
    @staticmethod
    def on(node: Node | App) -> AbstractContextManager[None]:
        """Make handles act on `node` inside the `with` block. An app stands for its first running node."""
    def stop(self, index: int) -> Node:
        """Stop a node as SIGTERM would: it drains and leaves the cluster."""
    def kill(self, index: int) -> Node:
        """Kill a node as a crash would: its calls are lost, and its locks are left to expire."""
