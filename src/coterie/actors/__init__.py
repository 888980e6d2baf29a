"""Actors: objects with a key and durable state, which handle one message at a time.

Actors are built from existing parts. An actor type is a service, so it has the same wire format, access rules
and HTTP routes as any other service. Its state is a strong map. Its keys are divided into partitions, which
nodes share in the same way as the partitions of a consumer group.

A message passes through these modules. The handling of one message is called a turn (`turns`).

    client      sends the message to the node that owns the actor's partition, according to `placement`
    host        finds or creates the activation, which is the actor in that node's memory
    activation  waits in the `mailbox` until the actor is free, and runs the method
    saving      commits the state, the reply and the turn's `effects` together

If a turn is interrupted after a side effect, `intents` and `recovery` finish it. `reminders` runs durable
timers, `deadlocks` breaks call cycles, and `records` lists everything that is stored.

Start reading at `base`, which defines `Actor`. `spec` builds the service and the map for an actor type, and
`block` connects the parts on a node.
"""

from .base import Actor, group_commit, reentrant
from .block import ActorBlock
from .declarations import actor
from .spec import ActorOptions, ActorSpec

__all__ = ["Actor", "ActorBlock", "ActorOptions", "ActorSpec", "actor", "group_commit", "reentrant"]
