"""Ready queues group the queued runs by what they need, and so by which nodes can claim them. No I/O."""

import enum
from typing import NamedTuple

from ..cluster.members import Member, MemberState
from .queues import HIGHEST, served_as
from .state import RunRecord

# The per-node pools in which a task may need room. These names cannot clash with a queue's name.
ASYNC = "~async"
THREADS = "~threads"
WORKERS = "~workers"
EXTERNAL = "~external"

_WORKFLOW = "~workflow:"
_RESUMED = ":resumed"
_NO_POOL = "~"
_CANCELLED = "~cancelled"
_UNROUTABLE = "?"


def workflow_pool(name: str) -> str:
    """Return the pool of a workflow. Each has its own, so that its backlog holds up no other workflow."""
    return _WORKFLOW + name


def resumed_pool(pool: str) -> str:
    """Return the pool for a run that has begun. A workflow's must not wait behind a backlog of new runs."""
    if is_workflow_pool(pool):
        return pool.removesuffix(_RESUMED) + _RESUMED
    return pool


def is_workflow_pool(pool: str) -> bool:
    """Return whether `pool` belongs to a workflow. See `worker/prefetch.py` for its limits."""
    return pool.startswith(_WORKFLOW)


def pool_for(declared_pool: str, queue: str) -> str:
    """Return the pool in which a run needs room. A queue's limits replace the limit of `ASYNC`."""
    if queue and declared_pool == ASYNC:
        return ""
    return declared_pool


def rank_of(run: RunRecord) -> int:
    """Return a run's priority as a number from 0 to 18. The lowest rank goes first."""
    return HIGHEST - run.routing.priority


class Need(enum.IntEnum):
    """What a queued run lacks."""

    SLOT = enum.auto()
    """A slot in its queue."""
    ROOM = enum.auto()
    """Room on a node that serves its queue. The run has its slot, or needs none."""
    CODE = enum.auto()
    """A node that has its code: the run is unroutable."""
    ANY_NODE = enum.auto()
    """Any node at all. The run was cancelled before it began, and only has to be ended."""


class ReadyQueue(NamedTuple):
    """The queued runs that have the same need."""

    need: Need
    queue: str = ""
    pool: str = ""
    """With `Need.ROOM`, the pool in which the runs need room, if any."""
    workflow: str = ""
    """With `Need.CODE`, the missing workflow."""

    @classmethod
    def of(cls, run: RunRecord) -> ReadyQueue:
        """Return the ready queue of a queued run."""
        if run.wait.is_unroutable:
            return cls(Need.CODE, workflow=run.workflow)
        if run.needs_slot:
            return cls(Need.SLOT, run.routing.queue)
        if not run.is_being_undone:
            return cls(Need.ROOM, run.routing.queue, run.routing.pool)
        if run.progress.began:
            return cls(Need.ROOM, run.routing.queue)
        return cls(Need.ANY_NODE)

    def encode(self) -> str:
        """Return the name of this ready queue in keys and hints, such as `mail` or `mail~threads`."""
        match self.need:
            case Need.ROOM:
                return self.queue + (self.pool or _NO_POOL)
            case Need.SLOT:
                return self.queue
            case Need.CODE:
                return _UNROUTABLE + self.workflow
            case Need.ANY_NODE:
                return _CANCELLED

    @classmethod
    def decode(cls, name: str) -> ReadyQueue:
        """Return the ready queue for a result of `encode`."""
        if name == _CANCELLED:
            return cls(Need.ANY_NODE)
        if name.startswith(_UNROUTABLE):
            return cls(Need.CODE, workflow=name.removeprefix(_UNROUTABLE))
        queue, tilde, pool = name.partition(_NO_POOL)
        if pool:
            return cls(Need.ROOM, queue, tilde + pool)
        if tilde:
            return cls(Need.ROOM, queue)
        return cls(Need.SLOT, queue)

    def group(self, workflow: str) -> str:
        """Return the name for the runs of one workflow in this ready queue."""
        return f"{self.encode()}/{workflow}"

    @classmethod
    def of_group(cls, group: str) -> _Group:
        """Return the ready queue and the workflow for a result of `group`."""
        name, _, workflow = group.partition("/")
        return _Group(cls.decode(name), workflow)

    def is_served_by(self, node: Member, workflow: str = "") -> bool:
        """Return whether a node may claim a run of `workflow`, or of any workflow, from this ready queue."""
        if node.state is not MemberState.SERVING or not node.workflows:
            return False
        if workflow and workflow not in node.workflows:
            return False
        return self.need in {Need.CODE, Need.ANY_NODE} or node.serves(served_as(self.queue))


class _Group(NamedTuple):
    ready: ReadyQueue
    workflow: str
