"""The names that `coterie.workflows` offers."""

from .block import WorkflowBlock
from .declarations import WorkflowDeclarations
from .queries import Query
from .queues import Queue
from .records import Head, Status
from .runner import Runner
from .runs import Runs
from .signals import Signal
from .steps import gather, now, patched, sleep, step, step_key, wait_for
from .workflow import Handle, Workflow

__all__ = [
    "Handle",
    "Head",
    "Query",
    "Queue",
    "Runner",
    "Runs",
    "Signal",
    "Status",
    "Workflow",
    "WorkflowBlock",
    "WorkflowDeclarations",
    "gather",
    "now",
    "patched",
    "sleep",
    "step",
    "step_key",
    "wait_for",
]
