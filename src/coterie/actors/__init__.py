"""Actors: objects with a key and durable state, which handle one message at a time.

An actor type is a service, so it has the same wire format, rules and HTTP routes. Its state is a strong map.
Nodes share its partitions the way they share those of a consumer group.
"""

from .base import Actor, reentrant
from .block import ActorBlock
from .declarations import actor
from .spec import ActorOptions, ActorSpec

__all__ = ["Actor", "ActorBlock", "ActorOptions", "ActorSpec", "actor", "reentrant"]
