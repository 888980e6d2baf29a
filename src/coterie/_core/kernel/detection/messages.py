"""The messages of failure detection: msgpack arrays that begin with the kind of message.

Every message carries rumors and loads. All fields are bounded, so a message has a few kilobytes at most; one
that exceeds a bound is not read at all.
"""

from __future__ import annotations

import enum
from collections.abc import Callable
from typing import Annotated

import msgspec

__all__ = [
    "MAX_COUNT",
    "Ack",
    "Heartbeat",
    "LoadReport",
    "Message",
    "Nack",
    "NodeHealth",
    "PingRequest",
    "Probe",
    "Rumor",
    "decode",
    "encode",
]

Id = Annotated[str, msgspec.Meta(max_length=64)]
Address = Annotated[str, msgspec.Meta(max_length=256)]
MAX_COUNT = 2**53
Count = Annotated[int, msgspec.Meta(ge=0, le=MAX_COUNT)]


class NodeHealth(enum.IntEnum):
    """The state of a node. Of two states at the same incarnation, the greater one counts."""

    ALIVE = 0
    SUSPECT = 1
    """It did not answer; it may still refute that."""
    DEAD = 2
    """It has not answered for so long that it is declared dead. If it lives after all, it refutes that."""
    LEFT = 3
    """It has announced that it leaves. That is final."""


class Rumor(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The state of a node, as one node tells it to others.

    Only the node itself raises its `incarnation`, which makes all rumors about a lower one void.
    """

    id: Id
    state: NodeHealth
    incarnation: Count
    by: Id = ""
    """The node that suspects it or has declared it dead."""
    name: Id = ""
    address: Address = ""
    """Where it can be reached; only with ALIVE."""


class LoadReport(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True, gc=False):
    """How many calls a node is answering. Of two reports, the one with the greater `count` is newer."""

    id: Id
    count: Count
    load: Count


Rumors = Annotated[tuple[Rumor, ...], msgspec.Meta(max_length=40)]
Loads = Annotated[tuple[LoadReport, ...], msgspec.Meta(max_length=40)]


class Heartbeat(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=0):
    """A heartbeat."""

    sender: Id
    loads: Loads
    rumors: Rumors


class Probe(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=1):
    """A probe of the node `to`, which answers with `Ack`. Another node at its former address does not."""

    sender: Id
    loads: Loads
    rumors: Rumors
    number: Count
    to: Id


class Ack(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=2):
    """The answer to the probe of that number, from the target or from a helper that has reached it."""

    sender: Id
    loads: Loads
    rumors: Rumors
    number: Count


class PingRequest(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=3):
    """Asks a helper to probe `target`, and to answer with `Ack` or `Nack`."""

    sender: Id
    loads: Loads
    rumors: Rumors
    number: Count
    target: Id


class Nack(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=4):
    """The answer of a helper that has not reached the target (Lifeguard): so the helper can be reached."""

    sender: Id
    loads: Loads
    rumors: Rumors
    number: Count


Message = Heartbeat | Probe | Ack | PingRequest | Nack

encode: Callable[[Message], bytes] = msgspec.msgpack.Encoder().encode
_DECODER: msgspec.msgpack.Decoder[Message] = msgspec.msgpack.Decoder(Message)


def decode(body: bytes | memoryview) -> Message:
    """Return the message in `body`; raise `msgspec.DecodeError` if it is not one."""
    try:
        return _DECODER.decode(body)
    except UnicodeDecodeError as error:
        raise msgspec.DecodeError(str(error)) from error
