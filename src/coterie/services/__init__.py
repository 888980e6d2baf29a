"""Services: classes whose public methods can be called from anywhere in the cluster, and over HTTP and gRPC.

    @service(app)
    class Shop:
        async def available(self, sku: str) -> int: ...

    shop = client(app, Shop)

A call runs in process if the node hosts the service, and goes over the wire otherwise. `Dispatcher` answers
calls, `ServiceBinding` makes them, and `resilience` has the policies that protect them.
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
