"""The composition root: the blocks that an app is made of, in the order in which they start."""

from __future__ import annotations

from collections.abc import Iterator

from ..coordination import CoordinationBlock
from ..detection import DetectionBlock
from ..membership import MembershipBlock
from ..resilience import LimitBlock
from ..runtime import Block, Declarations
from ..services import ServiceBlock
from ..state import StateBlock

__all__ = ["blocks_of", "blocks_of_edge"]


def blocks_of(app: Declarations | None) -> Iterator[type[Block]]:
    """Yield the blocks that `app` needs, or all blocks for None. Unused blocks are not even imported."""

    def uses(feature: str) -> bool:
        return app is None or feature in app.features

    if uses("sessions"):
        from ..runtime.session_block import SessionBlock

        yield SessionBlock
    yield from (MembershipBlock, DetectionBlock)
    if uses("replication"):
        from ..replication.block import ReplicationBlock

        yield ReplicationBlock
    yield from (StateBlock, LimitBlock, CoordinationBlock, ServiceBlock)
    if uses("workflows"):
        from ..workflows import WorkflowBlock

        yield WorkflowBlock
    if uses("topics"):
        from ..topics import TopicBlock

        yield TopicBlock
    if uses("actors"):
        from ..actors.block import ActorBlock

        yield ActorBlock


def blocks_of_edge() -> tuple[type[Block], ...]:
    """Return the blocks of an edge node, which is the only member of a cluster of its own."""
    from ..edge.block import EdgeBlock

    return MembershipBlock, DetectionBlock, EdgeBlock, ServiceBlock
