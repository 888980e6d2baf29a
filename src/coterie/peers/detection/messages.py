"""The messages of failure detection, encoded as msgpack arrays that start with the message type.

Every message carries rumors and load reports. All fields are bounded, so a message is at most a few kilobytes
long. A message that exceeds a bound is rejected as a whole.
"""

import enum
from collections.abc import Callable
from typing import Annotated

import msgspec

Id = Annotated[str, msgspec.Meta(max_length=64)]
Address = Annotated[str, msgspec.Meta(max_length=256)]
MAX_COUNT = 2**53
Count = Annotated[int, msgspec.Meta(ge=0, le=MAX_COUNT)]


class NodeHealth(enum.IntEnum):
    """The state of a node. Between two states with the same incarnation, the greater value wins."""

    ALIVE = 0
    SUSPECT = 1
    """The node did not respond to a probe, but may still refute the suspicion."""
    DEAD = 2
    """The node did not respond for so long that it was declared dead. If it is alive, it can refute this."""
    LEFT = 3
    """The node has announced that it is leaving. This state is final."""


class Rumor(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The state of a node, as gossiped from one node to another.

    Only the node itself increments its `incarnation`, which invalidates all rumors with a lower incarnation.
    """

    id: Id
    state: NodeHealth
    incarnation: Count
    by: Id = ""
    """The id of the node that raised the suspicion or declared the death."""
    name: Id = ""
    address: Address = ""
    """The address of the node that the rumor is about. Set only if the state is ALIVE."""


class LoadReport(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True, gc=False):
    """How many calls a node is serving. Of two reports, the one with the greater `count` is newer."""

    id: Id
    count: Count
    load: Count


Rumors = Annotated[tuple[Rumor, ...], msgspec.Meta(max_length=40)]
Loads = Annotated[tuple[LoadReport, ...], msgspec.Meta(max_length=40)]


class Heartbeat(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=0):
    """A sign of life, which a node sends to its successors on the ring in each period."""

    sender: Id
    loads: Loads
    rumors: Rumors


class Ping(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=1):
    """A probe of the node `to`, which responds with `Ack`.

    A new node at the same address does not respond.
    """

    sender: Id
    loads: Loads
    rumors: Rumors
    number: Count
    to: Id


class Ack(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=2):
    """The response to the probe with this `number`, from the target or from a helper that reached it."""

    sender: Id
    loads: Loads
    rumors: Rumors
    number: Count


class PingRequest(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=3):
    """Asks a helper to probe `target`, and to respond with `Ack` or `Nack`."""

    sender: Id
    loads: Loads
    rumors: Rumors
    number: Count
    target: Id


class Nack(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=4):
    """A helper's response when it could not reach the target. It shows that the helper is up (Lifeguard)."""

    sender: Id
    loads: Loads
    rumors: Rumors
    number: Count


Message = Heartbeat | Ping | Ack | PingRequest | Nack

encode: Callable[[Message], bytes] = msgspec.msgpack.Encoder().encode
_DECODER: msgspec.msgpack.Decoder[Message] = msgspec.msgpack.Decoder(Message)


def decode(body: bytes | memoryview) -> Message:
    """Decode the message in `body`. Raises `msgspec.DecodeError` if it is not a valid message."""
    try:
        return _DECODER.decode(body)
    except UnicodeDecodeError as error:
        raise msgspec.DecodeError(str(error)) from error
