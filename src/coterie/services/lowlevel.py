"""The parts of `coterie.services` that other extensions build on. Any release before 1.0 may change them."""

from .binding import ServiceBinding, callee
from .catalog import services_of
from .clients import with_key
from .contracts import ClientRoute
from .declarations import check_class
from .directory import ServiceEndpoint
from .dispatch import Receiver
from .exports import ExportBlock
from .methods import method_of, typevars_of
from .outcomes import Redirect, too_late
from .plans import MethodPlan
from .remote import PendingCall, Remote, stored_call
from .routing import Peer
from .spec import MethodSpec, ServiceSpec, describe_method, names_in

__all__ = [
    "ClientRoute",
    "ExportBlock",
    "MethodPlan",
    "MethodSpec",
    "Peer",
    "PendingCall",
    "Receiver",
    "Redirect",
    "Remote",
    "ServiceBinding",
    "ServiceEndpoint",
    "ServiceSpec",
    "callee",
    "check_class",
    "describe_method",
    "method_of",
    "names_in",
    "services_of",
    "stored_call",
    "too_late",
    "typevars_of",
    "with_key",
]
