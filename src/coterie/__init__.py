"""Coterie: one typed asyncio program, embedded, distributed or simulated, held to its promises.

    from coterie import App

    app = App("shop")
    stock = app.map("stock", int)

    @app.service
    class Shop:
        async def available(self, sku: str) -> int:
            return await stock.get(sku, 0)

Run it with `coterie run shop:app`. More names are in `coterie.errors`, `coterie.crdt`, `coterie.access`,
`coterie.types` and `coterie.testing`.
"""

from .calls.resilience import Policy, Retry, deadline, idempotency_key
from .calls.services import (
    Replicated,
    cacheable,
    fallback,
    idempotent,
    last_good,
    limit,
    policy,
    priority,
    quorum,
)
from .errors import CoterieError
from .events import Event, Hopping, Latest, SessionWindow, Sliding, Topic, Tumbling
from .kernel.executions import once
from .node.app import App
from .state.coordination import Lease
from .state.merged.maps import MergedMap
from .state.strong import StrongMap, Transaction
from .version import __version__ as __version__
from .work.actors import Actor, reentrant
from .work.schedules import SchedulePolicy, Tick
from .work.workflows import (
    Handle,
    Task,
    Workflow,
    current_run,
    first,
    gather,
    now,
    patched,
    sleep,
    step,
    step_key,
    wait_for,
)

__all__ = [
    "Actor",
    "App",
    "CoterieError",
    "Event",
    "Handle",
    "Hopping",
    "Latest",
    "Lease",
    "MergedMap",
    "Policy",
    "Replicated",
    "Retry",
    "SchedulePolicy",
    "SessionWindow",
    "Sliding",
    "StrongMap",
    "Task",
    "Tick",
    "Topic",
    "Transaction",
    "Tumbling",
    "Workflow",
    "cacheable",
    "current_run",
    "deadline",
    "fallback",
    "first",
    "gather",
    "idempotency_key",
    "idempotent",
    "last_good",
    "limit",
    "now",
    "once",
    "patched",
    "policy",
    "priority",
    "quorum",
    "reentrant",
    "sleep",
    "step",
    "step_key",
    "wait_for",
]
