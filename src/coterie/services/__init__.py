"""Services: classes whose public methods can be called across the cluster, and over HTTP and gRPC.

    @service(app)
    class Shop:
        async def available(self, sku: str) -> int: ...

    shop = client(app, Shop)

The class is the only interface definition. Clients, argument validation, the OpenAPI document and the
protobuf schema are all derived from its type annotations, so they cannot drift apart. A call runs in process
if the caller's node hosts the service, and goes over the wire otherwise.

Start reading at `declarations`, which has `service` and `client`. `ServiceBinding` (in `binding`) sends
calls, `CallDispatcher` (in `dispatch`) handles them, and `ServiceBlock` sets up both on a node. The
`resilience` package has the timeouts, retries and circuit breakers that protect calls.
"""

from .admission import limit, priority
from .block import ServiceBlock
from .clients import quorum
from .declarations import Instances, RateLimit, client, on_policy, service, set_defaults
from .fallbacks import fallback, last_good
from .instances import Instance
from .policies import cacheable, idempotent, policy
from .quorums import Replicated
from .resilience import Policy, idempotency_key
from .settings import ServiceSettings

__all__ = [
    "Instance",
    "Instances",
    "Policy",
    "RateLimit",
    "Replicated",
    "ServiceBlock",
    "ServiceSettings",
    "cacheable",
    "client",
    "fallback",
    "idempotency_key",
    "idempotent",
    "last_good",
    "limit",
    "on_policy",
    "policy",
    "priority",
    "quorum",
    "service",
    "set_defaults",
]
