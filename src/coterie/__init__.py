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

from .services.resilience import Policy, Retry, deadline, idempotency_key
from .services import Replicated, cacheable, fallback, idempotent, last_good, limit, policy, priority, quorum
from .errors import CoterieError
from .events import Event, Hopping, Latest, SessionWindow, Sliding, Topic, Tumbling
from ._core.kernel.executions import once
from ._core.node.app import App
from ._core.state.coordination import Lease
from .replicated.merged.maps import MergedMap
from ._core.state.strong import StrongMap, Transaction
from ._core.version import __version__ as __version__
from .actors import Actor, reentrant
from ._core.work.schedules import SchedulePolicy, Tick
from ._core.work.workflows import Handle, Task, Workflow, current_run, first, gather, now, patched, sleep, step, step_key, wait_for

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
