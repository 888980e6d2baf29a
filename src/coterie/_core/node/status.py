"""The status that a node reports to `coterie status` and to other nodes."""

from typing import Any

import msgspec

from ..cluster.members import members_of
from ..cluster.membership import Member
from ..cluster.node_requests import NodeRequest
from ..kernel.runtime import Runtime


class DetectionStatus(msgspec.Struct, frozen=True, kw_only=True):
    """What a node knows about other nodes from heartbeats, probes and gossip. Keys are node ids."""

    suspects: dict[str, str]
    """The state of each suspected node: `suspect` or `dead`."""
    phis: dict[str, float]
    """φ of each node that sends its heartbeats to this node. At 8, only one gap in 10^8 is this long."""
    loads: dict[str, int]
    """How many calls each other node is serving, according to its latest report."""
    health: int
    """This node's local health score. 0 is healthy; higher means that it trusts its own probes less."""
    strangers: dict[str, str]
    """Name and address of live nodes that the Store does not list. They may be cut off from the Store."""


class NodeFacts(msgspec.Struct, frozen=True, kw_only=True):
    """The status that a node reports about itself."""

    id: str
    name: str
    app: str
    version: str
    calls: int = 0
    """How many calls the node has answered."""
    pending: int = 0
    """How many calls the node is answering now."""
    uptime_s: float
    ready: bool
    reasons: tuple[str, ...]
    """Why the node is not ready."""
    engines: dict[str, dict[str, int | float | str]]
    blocks: dict[str, dict[str, Any]]
    """The result of each block's `status` method, by block name."""

    @property
    def members(self) -> int:
        """How many members the node sees, including itself."""
        return int(self.blocks["membership"]["members"])

    @property
    def detection(self) -> DetectionStatus | None:
        """The node's failure-detection view of the other nodes, or None if it does not gossip."""
        status = self.blocks.get("detection")
        return None if status is None else msgspec.convert(status, DetectionStatus)


FACTS = NodeRequest[None, NodeFacts]("facts")


class NodeStatus(msgspec.Struct, frozen=True, kw_only=True):
    """A member's record in the Store, with the `facts` it reported or the `error` that prevented that."""

    member: Member
    facts: NodeFacts | None
    error: str = ""


def status_of(member: Member, facts: NodeFacts) -> NodeStatus:
    """Return the status of a node that responded, without facts if this version cannot read them."""
    try:
        _ = facts.members, facts.detection
    except LookupError, TypeError, ValueError, msgspec.DecodeError:
        why = f"its response cannot be decoded; it runs Coterie {facts.version}"
        return NodeStatus(member=member, facts=None, error=why)
    return NodeStatus(member=member, facts=facts)


async def node_statuses(runtime: Runtime, *, timeout_s: float | None = None) -> list[NodeStatus]:
    """Return the status that each node reports, or the reason why it reported none."""
    members = members_of(runtime)
    answers = await FACTS.ask_all(runtime, None, timeout_s=timeout_s, members=members)
    statuses = []
    for member in members:
        if member in answers.answered:
            statuses.append(status_of(member, answers.answered[member]))
        else:
            statuses.append(NodeStatus(member=member, facts=None, error=answers.failed[member]))
    return statuses
