"""The status that a node reports to `coterie status` and to other nodes."""

from __future__ import annotations

from typing import Any

import msgspec

from coterie.peers.detection import DetectionStatus
from ...kernel.membership import Member
from ...kernel.node_requests import NodeRequest
from ...kernel.telemetry.history import MetricsDetail, Period, Periods, Summary

__all__ = [
    "DETAIL",
    "FACTS",
    "SUMMARIES",
    "NodeFacts",
    "NodeStatus",
    "status_of",
]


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
        """The node's failure-detection view of the other nodes, or None if gossip is turned off."""
        status = self.blocks.get("detection")
        return None if status is None else msgspec.convert(status, DetectionStatus)


FACTS = NodeRequest[None, NodeFacts]("facts")
DETAIL = NodeRequest[Period, MetricsDetail | None]("metrics.detail")
SUMMARIES = NodeRequest[Periods, list[Summary | None]]("metrics.summaries")


class NodeStatus(msgspec.Struct, frozen=True, kw_only=True):
    """A member's record in the Store, with the `facts` it reported or the `error` that prevented that."""

    member: Member
    facts: NodeFacts | None
    error: str = ""


def status_of(member: Member, facts: NodeFacts) -> NodeStatus:
    """Return the status of a node that responded, without facts if this version cannot read them."""
    try:
        _ = facts.members, facts.detection
    except (LookupError, TypeError, ValueError, msgspec.DecodeError):
        why = f"its answer cannot be read; it runs Coterie {facts.version}"
        return NodeStatus(member=member, facts=None, error=why)
    return NodeStatus(member=member, facts=facts)
