"""The connection limit and timeout checks that all of the gateway's protocols share."""

import asyncio
import logging
from abc import abstractmethod
from collections.abc import Callable
from typing import cast

from coterie._core.concurrency.forks import own_descriptor, return_to_children
from coterie._core.errors import Overloaded
from coterie._core.telemetry.repeats import LogRateLimiter

from .config import GatewayConfig
from .floods import SilentConnections, host_of
from .request import ASGIApp

_log = logging.getLogger("coterie.gateway")
_READ_BYTES = 16 * 1024
"""The size of one socket read. asyncio's default of 256 KiB, sent as tiny chunks, would block the loop."""


def too_many_connections() -> Overloaded:
    """Return the error for a request on a connection that exceeds `max_connections`."""
    return Overloaded(
        "there are too many connections", hint="try again later, or keep fewer connections open"
    )


class AcceptedConnections:
    """The state that all connections of a server share: limits, counters and the ASGI app."""

    def __init__(
        self, config: GatewayConfig, app: ASGIApp, takes_websocket: Callable[[str], bool] = lambda _: False
    ) -> None:
        self.config: GatewayConfig = config
        self.app: ASGIApp = app
        self.takes_websocket: Callable[[str], bool] = takes_websocket
        """Returns whether a path accepts WebSockets. At other paths, an upgrade request is ignored."""
        self.open: set[AcceptedClient] = set()
        self.silent: SilentConnections[AcceptedClient] = SilentConnections()
        self.excess: dict[AcceptedClient, None] = {}
        """The connections beyond `max_connections`, oldest first. They may only make health checks."""
        self.repeats: LogRateLimiter = LogRateLimiter()
        self.tasks: set[asyncio.Task[object]] = set()
        self.changed: asyncio.Event = asyncio.Event()
        """Set when a connection is lost."""
        self.draining: bool = False
        self.malformed: int = 0
        self.refused: int = 0
        self.overdue: int = 0


class AcceptedClient(asyncio.BufferedProtocol):
    """Base class for one client connection. asyncio puts received bytes into `_read`."""

    transport: asyncio.Transport

    def __init__(self, shared: AcceptedConnections) -> None:
        self.shared: AcceptedConnections = shared
        self.peer: object = None
        """The client's verified certificate, if the client presented one."""
        self.writable: asyncio.Event = asyncio.Event()
        """Set while the client reads fast enough for more data to be written."""
        self.writable.set()
        self._read = memoryview(bytearray(_READ_BYTES))  # asyncio's TLS writes to slices of it.

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast("asyncio.Transport", transport)
        self.peer = transport.get_extra_info("peercert")
        self._descriptor = own_descriptor(transport)
        shared = self.shared
        most = self.shared.config.max_connections
        shared.open.add(self)
        host = host_of(transport)
        if len(shared.open) > most:
            shared.refused += 1
            if shared.repeats.admit("full", asyncio.get_running_loop().time()):
                _log.warning(
                    "the gateway is refusing connections: %s exceeded max_connections (%d)", host, most
                )
            if (silent := shared.silent.evict(for_host=host)) is not None:
                silent.transport.abort()
            else:
                shared.excess[self] = None
            if len(shared.excess) > most:
                oldest = next(iter(shared.excess))
                del shared.excess[oldest]
                oldest.transport.abort()
        shared.silent.add(self, host)

    def connection_lost(self, exc: Exception | None) -> None:
        return_to_children(self._descriptor)
        self.shared.open.discard(self)
        self.shared.excess.pop(self, None)
        self.shared.silent.discard(self)
        self.shared.changed.set()

    def pause_writing(self) -> None:
        self.writable.clear()

    def resume_writing(self) -> None:
        self.writable.set()

    def get_buffer(self, sizehint: int) -> memoryview:
        return self._read

    def retire(self) -> None:
        """Notify the client that the connection is about to close, if the protocol supports that."""

    @abstractmethod
    def close_idle(self) -> None:
        """Close the connection as soon as no request is being answered."""

    @abstractmethod
    def sweep(self, now: float) -> None:
        """Close the connection if it makes no progress. Called about once a second."""
