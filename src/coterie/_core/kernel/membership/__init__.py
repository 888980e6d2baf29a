"""Which nodes are in the cluster: a node is a member for as long as its lease in the Store lives."""

from ..members import Event, EventKind, Member, MemberState
from .block import MembershipBlock
from .membership import Membership

__all__ = [
    "Event",
    "EventKind",
    "Member",
    "MemberState",
    "Membership",
    "MembershipBlock",
]
