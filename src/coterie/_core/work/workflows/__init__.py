"""Workflows: functions that run to completion even if nodes die, and undo their steps if they fail.

A run is an execution whose body is replayed from its journal. The body only says what to do: steps, which are
recorded, and waits.
"""

from .batch import Batch, Progress
from .block import WorkflowBlock
from .branches import first, gather, uninterrupted
from .outputs import Output, OutputItem
from .queries import Query
from .queues import Queue
from .records import RunHead, Status
from .runner import Runner
from .runs import Runs
from .signals import Signal
from .status import RunStatus
from .steps import current_run, now, patched, receive, sleep, step, step_key
from .task import Task
from .updates import Request, Update
from .workflow import Handle, Starter, Workflow

__all__ = [
    "Batch",
    "Handle",
    "Output",
    "OutputItem",
    "Progress",
    "Query",
    "Queue",
    "Request",
    "RunHead",
    "RunStatus",
    "Runner",
    "Runs",
    "Signal",
    "Starter",
    "Status",
    "Task",
    "Update",
    "Workflow",
    "WorkflowBlock",
    "current_run",
    "first",
    "gather",
    "now",
    "patched",
    "receive",
    "sleep",
    "step",
    "step_key",
    "uninterrupted",
]
