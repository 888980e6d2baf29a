"""Which nodes are in the cluster: a node is a member for as long as its lease in the Store lives."""

from ..members import Event, EventKind, Member, MemberState
from .block import MembershipBlock
from .directory import Endpoint, MemberDirectory
from .membership import Membership

__all__ = [
    "Endpoint",
    "Event",
    "EventKind",
    "Member",
    "MemberDirectory",
    "MemberState",
    "Membership",
    "MembershipBlock",
]
