"""What a node tells operators about its actors."""

from __future__ import annotations

import msgspec

from coterie._core.cluster.node_requests import NodeRequest

__all__ = ["ACTIVATIONS", "ACTORS", "EDITED", "ActiveActor", "NodeActors"]


class NodeActors(msgspec.Struct, frozen=True):
    """The actors of one type on one node."""

    node: str
    partitions: int
    active: int
    messages_per_s: float
    failing_reminders: int
    hot: int


class ActiveActor(msgspec.Struct, frozen=True):
    """An actor that is in memory."""

    type: str
    key: str
    node: str
    partition: int
    messages_per_s: float
    waiting: int
    hot: bool
    """It gets at least 100 messages a second and a quarter of its type's on the node, or 32 are waiting."""


ACTORS = NodeRequest[None, dict[str, NodeActors]]("actors")
ACTIVATIONS = NodeRequest[tuple[str, str, int], list[ActiveActor]]("activations")
EDITED = NodeRequest[str, None]("actor_edited")
