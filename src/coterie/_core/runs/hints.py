"""Notifies nodes of work. A hint that is lost only delays the work until the next poll."""

import math
from collections.abc import Sequence

from ..cluster.clock import ClusterClock
from ..cluster.maintenance import MaintenanceJob
from ..cluster.membership import MembershipBlock
from ..kernel.runtime import Runtime
from .local_worker import LocalWorker
from .ready_queues import Need, ReadyQueue
from .state import RunRecord, Status
from .storage import RunStorage
from .table_storage import TableStorage

RUN_READY = "ready"
"""The hint that `<ready queue>/<workflow>` has a run. Its text is the id of the node that goes first."""
TIMER_SET = "timer"
"""The hint that a timer is due before the next poll. Its text is the id of a timekeeper."""
RUN_CHANGED = "changed"
"""The hint that another party has changed the record of a running run. Its text is the id of the owner."""

POLL_S = 5.0
"""The interval at which a node polls for work if it receives no hint."""


class RunHints:
    """Sends hints to other nodes, and passes them directly to the worker in this process."""

    def __init__(self, runtime: Runtime, storage: RunStorage) -> None:
        self.worker: LocalWorker | None = None
        self.timekeeping: MaintenanceJob = MaintenanceJob(runtime, lambda node: (node.workflows, node.queues))
        """Only the owners of this job, the timekeepers, wake up for timers and poll frequently."""
        self._runtime = runtime
        self._storage = storage
        self._clock = runtime.bindings[ClusterClock]
        self._membership = runtime.block(MembershipBlock)

    def announce(self, run: RunRecord, *, is_urgent: bool = False) -> None:
        """Notify a node of a run that is queued, or that has a timer which is due before the next poll."""
        if run.status is Status.QUEUED:
            if is_urgent and self.worker is None and isinstance(self._storage, TableStorage):
                self._storage.table.send_hint(self._runtime.app.name, is_urgent=True)
            else:
                self._offer_run(run)
        next_timer = min(run.wait.wake_at or math.inf, run.times_out_at or math.inf)
        if next_timer != math.inf and next_timer - self._clock.time() < POLL_S:
            self._wake_timekeeper()

    def announce_free_slot(self, queue: str) -> None:
        """Notify the nodes that a run has freed its slot in a queue."""
        self.offer_to_all(ReadyQueue(Need.SLOT, queue))

    def notify_owner(self, run: RunRecord) -> None:
        """Notify the owner that `run` names, if there is one, that the run has changed."""
        owner = run.ownership.owner
        if self.worker is not None and owner == self._runtime.id:
            self.worker.check_run(run.path)
        elif owner:
            self._runtime.inbox.send_hint(RUN_CHANGED, run.path, owner)

    def offer_to_all(self, ready: ReadyQueue, workflow: str = "") -> None:
        """Offer a ready queue to all nodes. A random node checks it first, which spreads the load."""
        if self.worker is None or self.worker.is_leaving:
            self.offer_to_others(ready, workflow)
            return
        first = self._runtime.id
        candidates = self.nodes_serving(ready, workflow)
        if any(id_ != self._runtime.id for id_ in candidates):
            first = self._choose(candidates)
            self._send_ready(ready, workflow, first)
        self.worker.check_queue(ready, workflow, first)

    def offer_to_others(self, ready: ReadyQueue, workflow: str = "") -> None:
        """Notify the other nodes that a ready queue has a run of `workflow`, or of any workflow."""
        others = [id_ for id_ in self.nodes_serving(ready, workflow) if id_ != self._runtime.id]
        if others:
            self._send_ready(ready, workflow, self._choose(others))

    def nodes_serving(self, ready: ReadyQueue, workflow: str) -> list[str]:
        """Return the ids of the nodes that may claim a run of `workflow` from a ready queue."""
        return [node.id for node in self._membership.members if ready.is_served_by(node, workflow)]

    def timekeepers(self) -> list[str]:
        """Return the ids of the nodes that wake up for the timers of runs."""
        return [node.id for node in self.timekeeping.owners if node.workflows]

    def _offer_run(self, run: RunRecord) -> None:
        ready = ReadyQueue.of(run)
        if self.worker is None or run.routing.queue:
            self.offer_to_all(ready, run.workflow)
            return
        self.worker.check_queue(ready, run.workflow, self._runtime.id)
        if not self.worker.has_room_for(ready, run.workflow):
            self.offer_to_others(ready, run.workflow)

    def _wake_timekeeper(self) -> None:
        if self.worker is not None and self.timekeeping.is_mine and not self.worker.is_leaving:
            self.worker.check_timers()
            return
        others = [id_ for id_ in self.timekeepers() if id_ != self._runtime.id]
        if others:
            self._runtime.inbox.send_hint(TIMER_SET, text=self._choose(others))

    def _send_ready(self, ready: ReadyQueue, workflow: str, first: str) -> None:
        if isinstance(self._storage, TableStorage):  # Its claims do not conflict, so no node has to go first.
            self._storage.table.send_hint(self._runtime.app.name)
        else:
            self._runtime.inbox.send_hint(RUN_READY, ready.group(workflow), first)

    def _choose(self, ids: Sequence[str]) -> str:
        return ids[self._runtime.ports.entropy.randbelow(len(ids))]
