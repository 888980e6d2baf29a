"""What every block of a node stands on: declarations, operations, and the runtime that joins the blocks."""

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
