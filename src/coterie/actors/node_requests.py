"""The requests that operators' tools send to nodes about their actors, and the responses."""

import msgspec

from coterie._core.cluster.node_requests import NodeRequest


class NodeActors(msgspec.Struct, frozen=True):
    """Statistics of the actors of one type on one node."""

    node: str
    partitions: int
    active: int
    messages_per_s: float
    failing_reminders: int
    hot: int


class ActiveActor(msgspec.Struct, frozen=True):
    """The location and the load of an actor that is in a node's memory."""

    type: str
    key: str
    node: str
    partition: int
    messages_per_s: float
    waiting: int
    hot: bool
    """Whether the actor is a hot spot.

    An actor is hot if at least 32 messages wait in its mailbox. It is also hot if it gets at least 100
    messages a second, and at least a quarter of the node's messages for its type.
    """


ACTORS = NodeRequest[None, dict[str, NodeActors]]("actors")
ACTIVATIONS = NodeRequest[tuple[str, str, int], list[ActiveActor]]("activations")
EDITED = NodeRequest[str, None]("actor_edited")
