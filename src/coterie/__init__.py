"""Coterie: one typed asyncio program, embedded, distributed or simulated, held to its promises.

    from coterie import App

    app = App("shop")
    stock = app.map("stock", int)

    @app.service
    class Shop:
        async def available(self, sku: str) -> int:
            return await stock.get(sku, 0)

Run it with `coterie run shop:app`.
"""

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
from .errors import (
    AlreadyExists,
    CallCycle,
    Cancelled,
    Conflict,
    CoterieError,
    DeadlineExceeded,
    Diverged,
    Fenced,
    HeuristicOutcome,
    InvalidArgument,
    KeyReused,
    LeaseLost,
    NotFound,
    NotHereYet,
    Outcome,
    Overloaded,
    Parked,
    PermissionDenied,
    RateLimited,
    RemoteError,
    TimedOut,
    Unavailable,
    WrongRegion,
)
from .events import Event, Hopping, Latest, SessionWindow, Sliding, Topic, Tumbling
from .kernel.executions import once
from .kernel.rules import ANYONE, MEMBERS, Question, Role, acting_as, allow, principal
from .kernel.secrets import Secret
from .kernel.sessions.session import Session
from .kernel.tenancy import Quota, as_tenant
from .node.app import App
from .ports import SqlConnection
from .ports.codec import EncryptionKeys
from .ports.context import Principal
from .security.ledger import Ledger, Receipt, verify_receipt
from .state.coordination import Lease
from .state.crdt import (
    AddWinsSet,
    Counter,
    Flag,
    Mergeable,
    MultiValue,
    Record,
    Register,
    RemoveWinsSet,
)
from .state.merged.maps import MergedMap
from .state.strong import Database, Item, MapChange, StrongMap, Transaction
from .state.strong.caches import MapCache
from .state.strong.counters import StrongCounter
from .state.strong.indexes import Index
from .version import __version__ as __version__
from .work.actors import Actor, reentrant
from .work.schedules import JobPolicy, Tick
from .work.workflows import (
    Batch,
    Handle,
    Query,
    RunStatus,
    Signal,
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
    "ANYONE",
    "MEMBERS",
    "Actor",
    "AddWinsSet",
    "AlreadyExists",
    "App",
    "Batch",
    "CallCycle",
    "Cancelled",
    "Conflict",
    "CoterieError",
    "Counter",
    "Database",
    "DeadlineExceeded",
    "Diverged",
    "EncryptionKeys",
    "Event",
    "Fenced",
    "Flag",
    "Handle",
    "Hedge",
    "HeuristicOutcome",
    "Hopping",
    "Index",
    "InvalidArgument",
    "Item",
    "JobPolicy",
    "KeyReused",
    "Latest",
    "Lease",
    "LeaseLost",
    "Ledger",
    "MapCache",
    "MapChange",
    "Mergeable",
    "MergedMap",
    "MultiValue",
    "NotFound",
    "NotHereYet",
    "Outcome",
    "Overloaded",
    "Parked",
    "PermissionDenied",
    "Policy",
    "Principal",
    "Query",
    "Question",
    "Quota",
    "RateLimited",
    "Receipt",
    "Record",
    "Register",
    "RemoteError",
    "RemoveWinsSet",
    "Replicated",
    "Retry",
    "Role",
    "RunStatus",
    "Secret",
    "Session",
    "SessionWindow",
    "Signal",
    "Sliding",
    "SqlConnection",
    "StrongCounter",
    "StrongMap",
    "Task",
    "Tick",
    "TimedOut",
    "Topic",
    "Transaction",
    "Tumbling",
    "Unavailable",
    "Workflow",
    "WrongRegion",
    "acting_as",
    "allow",
    "as_tenant",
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
    "principal",
    "priority",
    "quorum",
    "reentrant",
    "sleep",
    "step",
    "step_key",
    "verify_receipt",
    "wait_for",
]
