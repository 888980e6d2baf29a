"""Types for annotations: what the functions and methods of `coterie` take and return.

Programs get these objects from Coterie, as in `app.lock(...)`, and rarely create one. `BlockingHandle` is the
type of `Handle.sync`, and so on. The `Blocking` names are placeholders at run time, so `isinstance` does not
work with them. An extension has its own in `sync_types`, as in `coterie.testing.sync_types.BlockingCluster`.
"""

from ._core.cluster.members import Member, MemberState
from ._core.codec import Codec
from ._core.concurrency.synchronous.sync_types import (
    BlockingApp,
    BlockingBatch,
    BlockingConnection,
    BlockingElection,
    BlockingHandle,
    BlockingLock,
    BlockingLockable,
    BlockingOutput,
    BlockingQuery,
    BlockingQueue,
    BlockingReadWriteLock,
    BlockingRunSet,
    BlockingSchedule,
    BlockingSchedules,
    BlockingSemaphore,
    BlockingSqlStep,
    BlockingStarter,
    BlockingStoredSchedule,
    BlockingStrongMap,
    BlockingTask,
    BlockingTransactional,
    BlockingWorkflow,
)
from ._core.kernel.operations import Observer, Operation
from ._core.kernel.requirement import Requirement
from ._core.locks import Election, Leader, Lock, ReadWriteLock, Semaphore
from ._core.locks.locks import Lockable
from ._core.maps.fencing import HeldLease
from ._core.maps.staged import Staged
from ._core.maps.transactions import Recipient, Sendable, Startable, Transactional
from ._core.node import Connection
from ._core.node.status import NodeStatus
from ._core.ports.store import Fence
from ._core.ports.usage import Usage
from ._core.runs.filters import RunFilter
from ._core.runs.queues import KeyLimits
from ._core.runs.state import Status
from ._core.schedules import Schedule, Schedules, StoredSchedule, TickRecord
from ._core.schedules.policy import TickStatus
from ._core.sql.steps import SqlStep
from ._core.sql.tables import AsyncTables, Tables
from ._core.tasks.batch import Progress
from ._core.tasks.bulk import ChangedRuns, Refusal
from ._core.tasks.declarations import TaskOptions
from ._core.tasks.run_sets import RunSet
from ._core.tasks.updates import Request, Update
from ._core.tasks.workflow import Starter
from ._core.telemetry.metrics import Distribution, Family, Sample
from ._core.telemetry.red import Reading, WorkKind
lazy from ._ops.mount import MountedNode

__all__ = [
    "AsyncTables",
    "BlockingApp",
    "BlockingBatch",
    "BlockingConnection",
    "BlockingElection",
    "BlockingHandle",
    "BlockingLock",
    "BlockingLockable",
    "BlockingOutput",
    "BlockingQuery",
    "BlockingQueue",
    "BlockingReadWriteLock",
    "BlockingRunSet",
    "BlockingSchedule",
    "BlockingSchedules",
    "BlockingSemaphore",
    "BlockingSqlStep",
    "BlockingStarter",
    "BlockingStoredSchedule",
    "BlockingStrongMap",
    "BlockingTask",
    "BlockingTransactional",
    "BlockingWorkflow",
    "ChangedRuns",
    "Codec",
    "Connection",
    "Distribution",
    "Election",
    "Family",
    "Fence",
    "HeldLease",
    "KeyLimits",
    "Leader",
    "Lock",
    "Lockable",
    "Member",
    "MemberState",
    "MountedNode",
    "NodeStatus",
    "Observer",
    "Operation",
    "Progress",
    "ReadWriteLock",
    "Reading",
    "Recipient",
    "Refusal",
    "Request",
    "Requirement",
    "RunFilter",
    "RunSet",
    "Sample",
    "Schedule",
    "Schedules",
    "Semaphore",
    "Sendable",
    "SqlStep",
    "Staged",
    "Startable",
    "Starter",
    "Status",
    "StoredSchedule",
    "Tables",
    "TaskOptions",
    "TickRecord",
    "TickStatus",
    "Transactional",
    "Update",
    "Usage",
    "WorkKind",
]
