"""The names that `coterie.services` offers."""

from .admission import Admissions, MethodAdmission, limit, priority
from .binding import Directory, ServiceBinding
from .block import ServiceBlock
from .client import ClientSpec, make_client, quorum
from .declarations import ServiceDeclarations
from .dispatch import Dispatcher
from .instances import Instance, Instances
from .ledger import ReplyLedger
from .overrides import Sourced
from .plans import Plans
from .policies import Policies, idempotent, policy
from .quorums import Quorum, Replicated
from .registry import ErrorRegistry
from .spec import Admission, MethodSpec, ParameterSpec, ServiceSpec, admission_of, describe
from .statistics import MethodStatistics

__all__ = [
    "Admission",
    "Admissions",
    "ClientSpec",
    "Directory",
    "Dispatcher",
    "ErrorRegistry",
    "Instance",
    "Instances",
    "MethodAdmission",
    "MethodSpec",
    "MethodStatistics",
    "ParameterSpec",
    "Plans",
    "Policies",
    "Quorum",
    "Replicated",
    "ReplyLedger",
    "ServiceBinding",
    "ServiceBlock",
    "ServiceDeclarations",
    "ServiceSpec",
    "Sourced",
    "admission_of",
    "describe",
    "idempotent",
    "limit",
    "make_client",
    "policy",
    "priority",
    "quorum",
]
