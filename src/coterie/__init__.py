"""Coterie: durable tasks, workflows and schedules for Python.

An application declares its work on an `App`. The same code runs embedded in one process, distributed over
several nodes, or in a simulator.

    from coterie import App

    app = App("shop")

    @app.task
    def send_receipt(order_id: str) -> None: ...

    run = await send_receipt.start("o-17")

Start a node with `coterie run shop:app`. The errors are in `coterie.errors`, and the helpers for tests are in
`coterie.testing`. Import extensions such as `coterie.services` and `coterie.events` when you need them.
"""

import sys as _sys

if _sys.platform == "win32":
    raise ImportError("Coterie does not run on Windows natively. Run it in WSL 2, or in a Linux container.")

from ._core.codec import PayloadCodec
from ._core.codec.conversions import store_as
from ._core.concurrency.deadlines import deadline, remaining_s
from ._core.effects import remember
from ._core.effects.retry import Retry
from ._core.kernel.authorization import Authorizer, acting_as, principal
from ._core.kernel.settings.config import NodeConfig
from ._core.locks import Lease
from ._core.maps import Item, MapChange, StrongMap, Transaction
from ._core.node import App, Node
from ._core.ports.context import Principal, RunInfo
from ._core.ports.guarantees import Durability
from ._core.runs.queues import Queue
from ._core.schedules import SchedulePolicy, Tick
from ._core.tasks.batch import Batch
from ._core.tasks.branches import first, gather, uninterrupted
from ._core.tasks.handle import Handle
from ._core.tasks.outputs import Output, OutputItem
from ._core.tasks.queries import Query
from ._core.tasks.signals import Signal
from ._core.tasks.status import RunStatus
from ._core.tasks.steps import current_run, now, patched, receive, sleep, step, step_key
from ._core.tasks.task import Task
from ._core.tasks.workflow import Workflow
from ._core.telemetry.log_output import LogFormatter, LogHandler
from ._core.version import __version__ as __version__
from .errors import CoterieError

__all__ = [
    "App",
    "Authorizer",
    "Batch",
    "CoterieError",
    "Durability",
    "Handle",
    "Item",
    "Lease",
    "LogFormatter",
    "LogHandler",
    "MapChange",
    "Node",
    "NodeConfig",
    "Output",
    "OutputItem",
    "PayloadCodec",
    "Principal",
    "Query",
    "Queue",
    "Retry",
    "RunInfo",
    "RunStatus",
    "SchedulePolicy",
    "Signal",
    "StrongMap",
    "Task",
    "Tick",
    "Transaction",
    "Workflow",
    "acting_as",
    "current_run",
    "deadline",
    "first",
    "gather",
    "now",
    "patched",
    "principal",
    "receive",
    "remaining_s",
    "remember",
    "sleep",
    "step",
    "step_key",
    "store_as",
    "uninterrupted",
]
