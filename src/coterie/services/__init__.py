"""Services: classes whose public async methods can be called from anywhere in the cluster.

spec = describe(Shop)                                  # what the class declares
dispatcher = Dispatcher(...)                           # answers calls on a node that hosts it
await wire.listen(address, dispatcher.handlers())
shop = make_client(spec)                               # typed as Shop; works wherever `current()` does
bindings[ServiceBinding, spec] = ServiceBinding(...)   # how this node reaches the service
await shop.buy(order)                                  # in process if it is hosted here, else by the wire
"""

from .admission import limit, priority
from .binding import ServiceBinding
from .block import ServiceBlock
from .client import make_client, quorum
from .declarations import ServiceDeclarations
from .dispatch import Dispatcher, Receiver
from .fallbacks import fallback, last_good
from .instances import Instance, Instances
from .policies import cacheable, idempotent, policy, policy_of
from .quorums import Replicated
from coterie._core.kernel.error_registry import ErrorRegistry
from .replies import Replies
from .spec import Admission, MethodSpec, ParameterSpec, ServiceSpec, describe

__all__ = [
    "Admission",
    "Dispatcher",
    "ErrorRegistry",
    "Instance",
    "Instances",
    "MethodSpec",
    "ParameterSpec",
    "Receiver",
    "Replicated",
    "Replies",
    "ServiceBinding",
    "ServiceBlock",
    "ServiceDeclarations",
    "ServiceSpec",
    "cacheable",
    "describe",
    "fallback",
    "idempotent",
    "last_good",
    "limit",
    "make_client",
    "policy",
    "policy_of",
    "priority",
    "quorum",
]
