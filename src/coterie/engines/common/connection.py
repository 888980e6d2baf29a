"""What the two ends of a connection share on any wire, and the bounds that each wire keeps."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from typing import Annotated, Any

from ...errors import CoterieError, ProtocolError
from ...ports.ranges import Count, Range, Timeout, check_fields

__all__ = ["CallConnection", "CallLimits"]


@dataclass(frozen=True, kw_only=True, slots=True)
class CallLimits:
    """The bounds of calls. Validated on construction."""

    connect_timeout_s: Timeout = 3.0
    """How long it may take to connect, and until the other end has answered."""
    max_body_bytes: Annotated[int, Range(1024, 1 << 30)] = 16 * 1024 * 1024
    """The limit of the arguments of a call, of a result, and of an item."""
    max_in_flight: Annotated[int, Range(1, 1 << 20)] = 4096
    """How many calls one connection may have under way; more are refused."""
    credit_items: Annotated[int, Range(1, 1 << 16)] = 64
    """How many items of a stream may be under way before the reader must have taken some."""
    max_unread_bytes: Count = 256 * 1024 * 1024
    """How much may wait for a caller to read it. A reply beyond that is dropped, and the caller told so."""

    def __post_init__(self) -> None:
        check_fields(self)


class CallConnection:
    """One end of a connection. A wire says how it sends; `Calling` and `Answering` say what."""

    loop: asyncio.AbstractEventLoop
    limits: CallLimits
    # Set by each wire on the instance: CPython 3.11 has no quick path for a default of the class.
    reason: Exception | None
    """Why the connection is closed, or about to be."""
    congested: bool
    """Whether much waits to be sent because the peer does not read."""

    @property
    def open(self) -> bool:
        """Whether messages can still be sent."""
        raise NotImplementedError

    @property
    def unread_bytes(self) -> int:
        """How much waits for the peer to read it."""
        raise NotImplementedError

    async def writable(self) -> None:
        """Return when the connection is not congested any more, or is lost."""
        raise NotImplementedError

    def send(self, message: Any, body_bytes: int = 0) -> None:
        """Send `message`, whose body has `body_bytes`, with the others of this turn of the loop.

        It is lost if the connection is. If it cannot be encoded or is too large, `unsent` gets it in a later
        turn.
        """
        raise NotImplementedError

    def unsent(self, message: Any, error: Exception) -> None:
        """End the call that `message` is about, since it cannot be sent because of `error`."""
        raise NotImplementedError

    def received(self, message: Any) -> None:
        """Take a message. Raises `ProtocolError` to end the connection."""
        raise NotImplementedError

    def received_other(self, message: Any) -> None:
        """Take a message that is not about a call. Raises as `received` does."""
        raise ProtocolError(f"a {type(message).__name__} was not expected here")

    def lost(self, reason: Exception) -> None:
        """End the calls that were under way: the connection is gone."""
        raise NotImplementedError

    def close(self, reason: CoterieError) -> None:
        """Close the connection after what waits to be sent, or soon."""
        raise NotImplementedError
