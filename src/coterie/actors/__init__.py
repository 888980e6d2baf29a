"""Actors: objects with a key and durable state, which handle one message at a time.

Actors are built from existing parts. An actor type is a service, so it has the same wire format, access rules
and HTTP routes as any other service. Its state is a strong map. Its keys are divided into partitions, which
nodes share in the same way as the partitions of a consumer group.

Start reading at `base`, which defines `Actor`. `spec` builds the service and the map for an actor type,
`block` and `host` run actors on a node, and `activation` handles the messages of one actor in memory. The
handling of one message is called a turn.
"""

from .base import Actor, reentrant
from .block import ActorBlock
from .declarations import actor
from .spec import ActorOptions, ActorSpec

__all__ = ["Actor", "ActorBlock", "ActorOptions", "ActorSpec", "actor", "reentrant"]
