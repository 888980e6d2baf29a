"""Which nodes are in the cluster: a node is a member for as long as its lease in the Store lives."""

from ..members import EventKind, Member, MemberEvent, MemberState
from .block import MembershipBlock
from .membership import Membership

__all__ = [
    "EventKind",
    "Member",
    "MemberEvent",
    "MemberState",
    "Membership",
    "MembershipBlock",
]
