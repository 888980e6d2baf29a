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

from ._core.kernel.authorization import Authorizer, acting_as, principal
from ._core.kernel.deadlines import deadline, remaining_s
from ._core.kernel.executions import remember
from ._core.kernel.retry import Retry
from ._core.kernel.settings.config import NodeConfig
from ._core.kernel.telemetry.log_output import LogFormatter, LogHandler
from ._core.node import App, Node
from ._core.ports.codec import PayloadCodec
from ._core.ports.context import Principal, RunInfo
from ._core.ports.guarantees import Durability
from ._core.state.coordination import Lease
from ._core.state.strong import Item, MapChange, StrongMap, Transaction
from ._core.version import __version__ as __version__
from ._core.work.schedules import SchedulePolicy, Tick
from ._core.work.workflows import (
    Batch,
    Handle,
    Output,
    OutputItem,
    Query,
    Queue,
    RunStatus,
    Signal,
    Task,
    Workflow,
    current_run,
    first,
    gather,
    now,
    patched,
    receive,
    sleep,
    step,
    step_key,
    uninterrupted,
)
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
    "uninterrupted",
]
