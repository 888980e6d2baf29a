"""The shortcuts that operations on runs take if their own process is a node.

`worker/worker.py` implements this interface. A process that only starts runs has no worker, and does not
import one.
"""

from collections.abc import Awaitable, Mapping
from contextlib import AbstractContextManager
from typing import Protocol

from .ready_queues import ReadyQueue
from .state import RunRecord


class LocalWorker(Protocol):
    """The worker in this process."""

    # Starts.

    def start_in_memory(self, run: RunRecord, *, is_awaited: bool) -> Awaitable[bool]:
        """Begin a new run here, and let its first commit create it. Return False if nothing was stored."""
        ...

    def claim_new(self, run: RunRecord) -> RunRecord:
        """Return a new run with this node as its owner if it can begin here now, and otherwise unchanged."""
        ...

    async def commit_claim(self, committing: Awaitable[int | None], run: RunRecord) -> bool:
        """Await the commit of a run from `claim_new`, and begin the run. Return whether it was stored."""
        ...

    def count_start(self, run: RunRecord) -> None:
        """Count a run that this process has started, for the metrics."""
        ...

    # Waits for another run.

    def with_origin(self, run: RunRecord) -> RunRecord:
        """Record in a new run which run's step is starting it. A workflow also passes on its attributes."""
        ...

    def lenders(self) -> Mapping[str, str]:
        """Return, by queue name, the runs whose slots are unused while the calling step waits."""
        ...

    def lending(self, awaited: str, *, with_slot: bool) -> AbstractContextManager[object]:
        """Let other runs use the caller's room on this node, and possibly `awaited` its slot in a queue."""
        ...

    async def wait_until_stopped(self, path: str) -> RunRecord | None:
        """If this node works on a run, wait until it stops doing so, and return the run's last record."""
        ...

    # Hints, which need not travel through the engine to this node.

    @property
    def is_leaving(self) -> bool:
        """Whether the node is shutting down, and therefore takes no new work."""
        ...

    def active_runs(self) -> list[RunRecord]:
        """Return the runs that this node is working on."""
        ...

    def has_room_for(self, ready: ReadyQueue, workflow: str) -> bool:
        """Return whether this node could claim a run of `workflow` from a ready queue now."""
        ...

    def check_queue(self, ready: ReadyQueue, workflow: str, first: str) -> None:
        """Check a ready queue that this process has offered to all nodes, after the node `first`."""
        ...

    def check_timers(self) -> None:
        """Look for due timers now."""
        ...

    def check_run(self, path: str) -> None:
        """Read a run that this node owns again, because it was changed."""
        ...
