"""The `Wire` port: requests, streams and datagrams between nodes.

A body is one msgpack value. The Wire treats it as opaque bytes: only the sender and receiver know its type.

A conformance suite checks the contract:

* A request reaches its handler at most once.
* Each request ends in exactly one way: a reply, a `Failure` that the handler or the peer sent,
  `DeadlineExceeded` at its deadline, or `Unavailable` when the connection is lost, with the outcome
  `not_applied` only if the request certainly never reached a handler.
* If the caller of a request is cancelled, or the connection is lost, the handler is cancelled.
* The deadline is sent as remaining time, and checked again before the handler starts.
* Items of a stream arrive in order and without gaps. The sender waits for a slow reader: no more than
  a fixed number of items is in flight.
* A malformed or oversized frame closes its own connection, with a reason, and affects no other connection.
"""

from collections.abc import AsyncGenerator, AsyncIterator, Callable, Coroutine
from typing import Any, Protocol

import msgspec

from ..errors import CoterieError, InvalidConfiguration, Outcome, RemoteError
from .context import Metadata
from .guarantees import SharingScope

__all__ = [
    "Channel",
    "Failure",
    "Handlers",
    "Link",
    "Listener",
    "Metadata",
    "NoWire",
    "Request",
    "Wire",
    "WireGuarantees",
    "to_failure",
]


class Failure(Exception):
    """An error as it is sent over the Wire. A handler raises it, and the caller catches it.

    `code` is the code of a `CoterieError`, or the name of a declared error. `detail` is a msgpack value from
    which the declared error is rebuilt; the `ErrorRegistry` converts between a `Failure` and the declared
    type on both sides. `refused` means that the call never reached a method, so the caller may try another
    node.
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
    """Convert `error` to a `Failure`. This is the default conversion, which knows no declared errors."""
    if isinstance(error, Failure):
        return error
    if isinstance(error, CoterieError):
        return Failure(error.code, error.message, hint=error.hint or "", outcome=error.outcome)
    return Failure(RemoteError.code, str(error), detail=msgspec.msgpack.encode(type(error).__qualname__))


class Request(Protocol):
    """A request as its handler receives it."""

    target: str
    """The name of the operation to call, such as the name of a `NodeRequest`."""
    body: bytes
    deadline: float | None
    """A time on the clock of the event loop, or None for no limit."""
    metadata: Metadata | None
    peer: str
    """The caller's address, for logs."""
    identity: str
    """The name in the caller's verified certificate, usually a SPIFFE ID. Empty without TLS."""


class Handlers(msgspec.Struct, frozen=True, kw_only=True):
    """The callbacks with which a listener handles incoming requests, streams and datagrams."""

    request: Callable[[Request], Coroutine[Any, Any, bytes]]
    """Handles a request. The Wire may run the coroutine inline, or cancel it before its first step."""
    stream: Callable[[Request], AsyncGenerator[bytes]]
    """Handles a request for a stream. The Wire closes the generator when the caller goes away."""
    datagram: Callable[[bytes, str], None] | None = None
    """Handles a datagram, given its body and the sender's address. Must not raise or block."""
    failure: Callable[[BaseException], Failure] = to_failure
    """Converts an error that a handler has raised into the `Failure` that the caller sees."""


class WireGuarantees(msgspec.Struct, frozen=True, kw_only=True):
    """The guarantees and limits of a Wire."""

    engine: str
    scope: SharingScope
    max_body_bytes: int = 16 * 1024 * 1024
    encrypted: bool = False
    authenticated: bool = False
    notes: tuple[str, ...] = ()


class Channel(Protocol):
    """Sends calls to one address. It connects on the first call, and reconnects after a lost connection."""

    @property
    def address(self) -> str: ...

    @property
    def pending(self) -> int:
        """The number of requests and streams in flight."""
        ...

    async def request(
        self, target: str, body: bytes, *, timeout_s: float, metadata: Metadata | None = None
    ) -> bytes:
        """Call `target` and return the body of the reply. The module docstring lists the errors."""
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
        """Wait until the peer is disconnected. This happens immediately when the peer's process dies."""
        ...

    async def close(self) -> None:
        """Close the connection. Calls in flight raise `Unavailable`. Idempotent."""
        ...


class Listener(Protocol):
    """Serves calls at one address."""

    @property
    def address(self) -> str:
        """The address for peers, with the port that was bound."""
        ...

    @property
    def pending(self) -> int:
        """The number of requests and streams that are being handled."""
        ...

    async def drain(self, timeout_s: float) -> int:
        """Reject new calls, and wait for the calls in flight.

        New requests raise `Unavailable` with the outcome `not_applied`. Returns the number of calls that were
        still in flight when the timeout expired.
        """
        ...

    async def close(self) -> None:
        """Close all connections immediately and cancel the handlers. Idempotent."""
        ...


class Wire(Protocol):
    """Carries calls between nodes. The module docstring states the contract."""

    @property
    def guarantees(self) -> WireGuarantees: ...

    async def listen(self, address: str, handlers: Handlers) -> Listener:
        """Serve calls at `address`, whose format depends on the Wire.

        Over sockets, the address is `host:port` (port 0 for any free port) or `unix:/path`. In memory, it is
        `memory:NAME` (`memory:0` for any free name).

        Raises `InvalidConfiguration` if the address is invalid for this Wire, is in use, or may not be bound:
        over sockets, any address other than loopback needs mutual TLS or a cluster key.
        """
        ...

    def connect(self, address: str) -> Channel:
        """Return a channel to `address`. The first call on it connects."""
        ...

    async def close(self) -> None:
        """Close all listeners and channels. Idempotent."""
        ...


class NoWire:
    """The `Wire` of a process that connects only to its engine."""

    guarantees: WireGuarantees = WireGuarantees(engine="none", scope=SharingScope.PROCESS)

    async def listen(self, address: str, handlers: Handlers) -> Listener:
        raise self._error()

    def connect(self, address: str) -> Channel:
        raise self._error()

    async def close(self) -> None:
        pass

    def _error(self) -> InvalidConfiguration:
        return InvalidConfiguration(
            "this app does not connect its nodes to each other", hint="add app.use(PeersBlock)"
        )


class Link(Protocol):
    """One connection that carries whole messages. Both methods raise `Unavailable` once it is broken."""

    async def send(self, message: bytes, /) -> None: ...

    async def receive(self) -> bytes: ...
