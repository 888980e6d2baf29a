"""Cluster membership: a node is a member for as long as it holds its lease in the Store.

Each node writes a `Member` record under its lease, and watches the records of all other nodes. The Store
alone decides who is a member. Failure detection only raises suspicions, and helps to evict a crashed node
before its lease expires.

Read `membership` first. `block` runs it on a node, `liveness` decides when a node's runs move, and `absence`
records outages of the engine for the doctor.
"""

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
