"""Services: classes whose public methods can be called across the cluster, and over HTTP and gRPC.

    @service(app)
    class Shop:
        async def available(self, sku: str) -> int: ...

    shop = client(app, Shop)

The class is the only interface definition. Clients, argument validation, the OpenAPI document and the
protobuf schema are all derived from its type annotations, so they cannot drift apart. A call runs in process
if the caller's node hosts the service, and goes over the wire otherwise.

Start reading at `declarations`, which has `service` and `client`. These inspect the class (`spec`) and record
it in the app's `catalog`. On each node, `block` then sets up these parts:

    calling     the client side: finds a node in the `directory`, sends the call, and retries it
    serving     the server side: admits the call, deduplicates it, and runs the method
    http, grpc  pass requests from outside the cluster to the server side
    apps        calls to the services and workflows of other apps
    resilience  retry budgets, circuit breakers, limits and load balancers, which also work without an app
    telemetry   metrics, traces and observers
    ops         admin operations, commands and the doctor's checks
"""

from .apps.remote import RemoteHandle, RemoteWorkflow
from .block import ServiceBlock
from .calling.clients import quorum
from .calling.fallbacks import fallback, last_good
from .calling.quorums import Replicated
from .declarations import (
    Instances,
    RateLimit,
    client,
    export_workflow,
    on_policy,
    remote_workflow,
    service,
    set_defaults,
)
from .directory import Instance
from .policies import cacheable, idempotent, limit, policy, priority
from .resilience import Policy, idempotency_key
from .settings import ProviderSettings, ServiceSettings

__all__ = [
    "Instance",
    "Instances",
    "Policy",
    "ProviderSettings",
    "RateLimit",
    "RemoteHandle",
    "RemoteWorkflow",
    "Replicated",
    "ServiceBlock",
    "ServiceSettings",
    "cacheable",
    "client",
    "export_workflow",
    "fallback",
    "idempotency_key",
    "idempotent",
    "last_good",
    "limit",
    "on_policy",
    "policy",
    "priority",
    "quorum",
    "remote_workflow",
    "service",
    "set_defaults",
]
