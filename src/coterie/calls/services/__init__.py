"""Services: classes whose public async methods can be called from anywhere in the cluster.

spec = describe(Shop)                                  # what the class declares
dispatcher = Dispatcher(...)                           # answers calls on a node that hosts it
await wire.listen(address, dispatcher.handlers())
shop = make_client(spec)                               # typed as Shop; works wherever `current()` does
bindings[ServiceBinding, spec] = ServiceBinding(...)   # how this node reaches the service
await shop.buy(order)                                  # in process if it is hosted here, else by the wire
"""

from .admission import Admissions, MethodAdmission, limit, priority
from .binding import ServiceBinding
from .block import ServiceBlock
from .client import make_client, quorum
from .declarations import ServiceDeclarations
from .dispatch import Dispatcher, Receiver
from .fallbacks import fallback, last_good
from .instances import Instance, Instances
from .overrides import Sourced
from .policies import Policies, cacheable, idempotent, policy
from .quorums import Replicated
from .registry import ErrorRegistry
from .replies import Replies
from .spec import Admission, MethodSpec, ParameterSpec, ServiceSpec, describe

__all__ = [
    "Admission",
    "Admissions",
    "Dispatcher",
    "ErrorRegistry",
    "Instance",
    "Instances",
    "MethodAdmission",
    "MethodSpec",
    "ParameterSpec",
    "Policies",
    "Receiver",
    "Replicated",
    "Replies",
    "ServiceBinding",
    "ServiceBlock",
    "ServiceDeclarations",
    "ServiceSpec",
    "Sourced",
    "cacheable",
    "describe",
    "fallback",
    "idempotent",
    "last_good",
    "limit",
    "make_client",
    "policy",
    "priority",
    "quorum",
]
