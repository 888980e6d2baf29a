"""The kernel: the runtime of a node, and the building blocks that all its features share.

A node is a `Runtime` plus a list of blocks, each of which implements one feature, such as tasks or maps.
Every block needs to own work, keep time, retry failed code and send requests to other nodes. The kernel
implements each of these once, so that all blocks behave alike. Extensions import these parts from
`coterie.lowlevel`.

A piece of work has one owner at a time. An entry in the Store names the owner, and each of the owner's
commits checks the version of that entry, so a node that has been replaced cannot write, however long it was
frozen. A block takes such a claim, passes the user's code to the `Supervisor` as an `Execution`, and stores
the result. Runs keep the same kind of fence in their own head: see `work/workflows/ownership.py`.

Read `runtime` first, then `claims` and the `executions` package. `membership` tracks which nodes are alive,
`inbox` carries messages to them, `partitions` spreads work over them, and `synchronous` lets threads use
handles.
"""

from .channels import Channels
from .contention import Attempts
from .declarations import Declarations, checked_function, checked_name
from .executions import (
    Execution,
    Journal,
    Owner,
    PendingCommits,
    SelfRecording,
    Step,
    StepRecord,
    read_record,
    remember,
)
from .leases import StoreLease
from .operations import Observer, Operation, Operations
from .reading import follow, read_all
from .requirement import Requirement
from .retention import Retention
from .runtime import Block, Ports, Runtime
from .settings.config import NodeConfig

__all__ = [
    "Attempts",
    "Block",
    "Channels",
    "Declarations",
    "Execution",
    "Journal",
    "NodeConfig",
    "Observer",
    "Operation",
    "Operations",
    "Owner",
    "PendingCommits",
    "Ports",
    "Requirement",
    "Retention",
    "Runtime",
    "SelfRecording",
    "Step",
    "StepRecord",
    "StoreLease",
    "checked_function",
    "checked_name",
    "follow",
    "read_all",
    "read_record",
    "remember",
]
