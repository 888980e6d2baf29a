"""The messages that open, maintain and close a connection, and the codec for frames of all messages."""

from collections.abc import Callable, Sequence
from typing import Annotated, Any

import msgspec

from coterie._core.codec import Buffer
from coterie._core.engines.common.calls import (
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

MAGIC = "coterie"
VERSION = 1
MAX_MESSAGES = 1024
"""The most messages in one frame. Small messages take more memory decoded than the frame size suggests."""


class Hello(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=0):
    """A caller's first message: a magic string, its protocol version, and a challenge."""

    magic: str
    version: int
    nonce: bytes


class Welcome(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=1):
    """The reply to `Hello`: the listener's version, a challenge, and its proof of the cluster key, if any."""

    version: int
    nonce: bytes
    proof: bytes


class KeyProof(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=2):
    """The caller's proof that it knows the cluster key. Sent only if a key is in use."""

    proof: bytes


class Reject(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=3):
    """Says why the sender is closing the connection, with an error code and a message."""

    code: str
    message: str


class Ping(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=14):
    """A keepalive probe, which the peer answers with `Pong`."""


class Pong(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=15):
    """The reply to `Ping`."""


class Reconnect(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=17):
    """The listener has rotated its certificate or roots, and asks the caller to move to a new connection."""


class Extend(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=18):
    """Asks the peer to apply this connection's certificates to the older connection `connection`.

    The sender is an end of both connections. This keeps long streams alive across a certificate rotation.
    """

    connection: bytes


Message = (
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
"""Encode messages as a frame, without the length prefix."""

_received: Any = as_received(Message)
decode: Callable[[Buffer], list[Message]] = msgspec.msgpack.Decoder(
    Annotated[list[_received], msgspec.Meta(min_length=1, max_length=MAX_MESSAGES)]
).decode
"""Return the messages of a frame. Raises `msgspec.DecodeError` if it holds anything else."""
