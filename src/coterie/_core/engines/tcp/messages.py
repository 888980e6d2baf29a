"""The messages of this wire: those of calls, and those by which a connection begins, lives and ends."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Annotated, Any, TypeAlias

import msgspec

from ...ports.codec import Buffer
from ..common.calls import (
    CallReply,
    CallRequest,
    Cancel,
    Credit,
    Datagram,
    End,
    ErrorReply,
    Goodbye,
    Refusal,
    StreamItem,
    as_received,
)

__all__ = [
    "MAGIC",
    "MAX_MESSAGES",
    "VERSION",
    "Extend",
    "Hello",
    "KeyProof",
    "Message",
    "Ping",
    "Pong",
    "Reconnect",
    "Reject",
    "Welcome",
    "decode",
    "encode",
]

MAGIC = "coterie"
VERSION = 1
MAX_MESSAGES = 1024
"""How many messages a frame may have: small ones take more room in memory than in a frame."""


class Hello(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=0):
    """A caller's first message: a fixed word, the version that it speaks, and a challenge."""

    magic: str
    version: int
    nonce: bytes


class Welcome(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=1):
    """The answer: the listener's version, a challenge, and its proof of the cluster key, or nothing."""

    version: int
    nonce: bytes
    proof: bytes


class KeyProof(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=2):
    """The caller's proof of the cluster key. Sent only if there is one."""

    proof: bytes


class Reject(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=3):
    """Why the sender closes the connection: the code of an error, and a sentence."""

    code: str
    message: str


class Ping(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=14):
    """Are you there?"""


class Pong(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=15):
    """Yes."""


class Reconnect(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=17):
    """The listener has rotated its certificate or roots, and asks the caller to move to a new connection."""


class Extend(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=18):
    """The sender is an end of that older connection too, so the certificate of this one counts for it."""

    connection: bytes


Message: TypeAlias = (
    Hello
    | Welcome
    | KeyProof
    | Reject
    | CallRequest
    | CallReply
    | ErrorReply
    | Refusal
    | Cancel
    | StreamItem
    | Credit
    | End
    | Datagram
    | Ping
    | Pong
    | Goodbye
    | Reconnect
    | Extend
)

encode: Callable[[Sequence[Message]], bytes] = msgspec.msgpack.Encoder().encode
"""Return the frame of some messages, without its length."""

_received: Any = as_received(Message)
decode: Callable[[Buffer], list[Message]] = msgspec.msgpack.Decoder(
    Annotated[list[_received], msgspec.Meta(min_length=1, max_length=MAX_MESSAGES)]
).decode
"""Return the messages of a frame. Raises `msgspec.DecodeError` if it holds anything else."""
