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

from typing import TYPE_CHECKING

from . import errors
from .calls.resilience import Hedge, Policy, Retry, deadline, idempotency_key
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
    "Hedge",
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

_ELSEWHERE = {
    "access": "ANYONE MEMBERS EncryptionKeys Ledger Principal Question Quota Receipt Role Secret "
    "acting_as allow as_tenant principal verify_receipt",
    "crdt": "AddWinsSet Flag Mergeable MultiValue PNCounter Record Register RemoveWinsSet",
    "errors": " ".join(name for name in errors.__all__ if name[0].isupper()),
    "types": "Batch Database Item MapChange Query Queue RunStatus Session Signal SqlConnection",
}
_HOMES = {name: f"coterie.{module}" for module, names in _ELSEWHERE.items() for name in names.split()}
_RENAMED = {"Counter": "PNCounter", "JobPolicy": "SchedulePolicy"}

if not TYPE_CHECKING:  # A type checker would take any name for granted.

    def __getattr__(name: str) -> object:
        """Say where a name is. `from coterie import ...` would drop the message of an `AttributeError`."""
        if (new := _RENAMED.get(name, name)) != name or name in _HOMES:
            raise ImportError(f"{name} has moved: write `from {_HOMES.get(new, 'coterie')} import {new}`")
        raise AttributeError(f"module 'coterie' has no attribute {name!r}")
