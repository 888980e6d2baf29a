"""The `Wire` port: requests, streams and datagrams between nodes.

A body is one msgpack value. To the wire it is only bytes: its sender and receiver know its type.

A conformance suite (see docs/new-engine.md) checks the contract:

* A request reaches its handler at most once.
* Each request ends in exactly one way: a reply, a `Failure` that the handler or the peer sent,
  `DeadlineExceeded` at its deadline, or `Unavailable` when the connection is lost, with the outcome
  `not_applied` only if the request certainly never reached a handler.
* If the caller of a request is cancelled, or the connection is lost, the handler is cancelled.
* The deadline is sent as remaining time, and checked again before the handler starts.
* Items of a stream arrive in order and without gaps. The sender waits for a slow reader: no more than
  a fixed number of items is under way.
* A malformed or oversized frame closes its own connection, with a reason, and affects no other.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, AsyncIterator, Callable, Coroutine
from typing import Any, Protocol

import msgspec

from ..errors import CoterieError, Outcome, RemoteError
from .context import Metadata
from .guarantees import SharingScope

__all__ = [
    "Channel",
    "Failure",
    "Handlers",
    "Link",
    "Listener",
    "Metadata",
    "Request",
    "Wire",
    "WireGuarantees",
    "to_failure",
]


class Failure(Exception):
    """An error on the wire. `code` is that of a `CoterieError`, or the name of a declared error.

    `detail` is a msgpack value that the declared error is rebuilt from. Handlers raise it to send it,
    callers catch it; the `ErrorRegistry` turns it into the declared type on both sides. `refused` says that
    the call has reached no method, so that another node may be asked.
    """

    def __init__(
        self,
        code: str,
        message: str,
        *,
        hint: str = "",
        outcome: Outcome = Outcome.UNKNOWN,
        detail: bytes = b"",
        traceback: str = "",
        refused: bool = False,
    ) -> None:
        super().__init__(message)
        self.code = code
        self.message = message
        self.hint = hint
        self.outcome = outcome
        self.detail = detail
        self.traceback = traceback
        self.refused = refused


def to_failure(error: BaseException) -> Failure:
    """Return an error as it crosses the wire, if nothing more is known about its type."""
    if isinstance(error, Failure):
        return error
    if isinstance(error, CoterieError):
        return Failure(error.code, error.message, hint=error.hint or "", outcome=error.outcome)
    return Failure(RemoteError.code, str(error), detail=msgspec.msgpack.encode(type(error).__qualname__))


class Request(Protocol):
    """A request as its handler gets it."""

    target: str
    """What is called, such as the name of a `Question`."""
    body: bytes
    deadline: float | None
    """A time on the clock of the event loop, or None for no limit."""
    metadata: Metadata | None
    peer: str
    """The caller's address, for logs."""
    identity: str
    """The name in the caller's verified certificate, usually a SPIFFE ID. Empty without TLS."""


class Handlers(msgspec.Struct, frozen=True, kw_only=True):
    """The functions of a listener that handle what it receives."""

    request: Callable[[Request], Coroutine[Any, Any, bytes]]
    """Answers a request. The wire runs it up to its first await, and makes a task only if it has one."""
    stream: Callable[[Request], AsyncGenerator[bytes, None]]
    """Answers a request for a stream. The wire closes it when the caller leaves."""
    datagram: Callable[[bytes, str], None] | None = None
    """Handles a datagram, given the address of its sender. Must not raise or wait."""
    takes_datagrams_of: Callable[[str], bool] = lambda _identity: True
    """Given the `identity` of a peer, returns whether its datagrams are handled."""
    failure: Callable[[BaseException], Failure] = to_failure
    """Returns what the caller gets to see of an error that a handler has raised."""


class WireGuarantees(msgspec.Struct, frozen=True, kw_only=True):
    """What a wire guarantees."""

    engine: str
    scope: SharingScope
    max_body_bytes: int = 16 * 1024 * 1024
    encrypted: bool = False
    authenticated: bool = False
    notes: tuple[str, ...] = ()


class Channel(Protocol):
    """Sends calls to one address. It connects for the first call, and again after the connection was lost."""

    @property
    def address(self) -> str: ...

    @property
    def pending(self) -> int:
        """How many requests and streams are under way."""
        ...

    async def request(
        self, target: str, body: bytes, *, timeout_s: float, metadata: Metadata | None = None
    ) -> bytes:
        """Call `target`, and return the body of the reply. The docstring of the module has the errors."""
        ...

    def stream(
        self, target: str, body: bytes, *, timeout_s: float | None, metadata: Metadata | None = None
    ) -> AsyncIterator[bytes]:
        """Call `target`, and iterate over the bodies that it sends. `timeout_s` is for the whole stream.

        Close the iterator (`aclose`) to cancel the handler.
        """
        ...

    def datagram(self, body: bytes) -> None:
        """Send `body`, which may be lost or arrive twice. Never waits or raises."""
        ...

    async def wait_lost(self) -> None:
        """Return once the other end is not connected, which is at once when its process dies."""
        ...

    async def close(self) -> None:
        """Close the connection. Calls under way raise `Unavailable`. Idempotent."""
        ...


class Listener(Protocol):
    """Answers calls at one address."""

    @property
    def address(self) -> str:
        """The address for peers, with the port that was bound."""
        ...

    @property
    def pending(self) -> int:
        """How many requests and streams are being answered."""
        ...

    async def drain(self, timeout_s: float) -> int:
        """Refuse new calls, and wait for those under way.

        New requests raise `Unavailable`, outcome `not_applied`. Returns how many calls were still
        under way when the time was over.
        """
        ...

    async def close(self) -> None:
        """Close all connections at once, and cancel the handlers. Idempotent."""
        ...


class Wire(Protocol):
    """Carries calls between nodes; see the module for the contract."""

    @property
    def guarantees(self) -> WireGuarantees: ...

    async def listen(self, address: str, handlers: Handlers) -> Listener:
        """Answer calls at `address`, whose form depends on the wire.

        Over sockets it is `host:port` (port 0 for any free one) or `unix:/path`, in memory
        `memory:NAME` (`memory:0` for any free name).

        Raises `InvalidConfiguration` if the address is invalid for this wire, is in use, or may not be
        bound: over sockets, anything beyond loopback needs mutual TLS or a cluster key.
        """
        ...

    def connect(self, address: str) -> Channel:
        """Return a channel to `address`. The first call on it connects."""
        ...

    async def close(self) -> None:
        """Close all listeners and channels. Idempotent."""
        ...


class Link(Protocol):
    """One connection that carries whole messages. Both methods raise `Unavailable` once it is broken."""

    async def send(self, message: bytes, /) -> None: ...

    async def receive(self) -> bytes: ...
