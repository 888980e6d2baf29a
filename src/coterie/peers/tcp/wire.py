"""The `Wire` port over TCP, Unix sockets and TLS."""

import asyncio
import errno
from pathlib import Path

from coterie._core.errors import InvalidConfiguration, Outcome, Unavailable
from coterie._core.ports.entropy import Entropy
from coterie._core.ports.guarantees import SharingScope
from coterie._core.ports.wire import Handlers, WireGuarantees

from .channel import TcpChannel
from .config import Address, WireConfig
from .listener import AcceptedConnection, TcpListener


class TcpWire:
    """A `Wire` that carries calls between machines. Create and use it on a single event loop."""

    def __init__(self, *, entropy: Entropy, config: WireConfig | None = None) -> None:
        self._config = config or WireConfig()
        self._entropy = entropy
        self._loop = asyncio.get_running_loop()
        self._closed = False
        self._listeners: list[TcpListener] = []
        self._channels: dict[TcpChannel, None] = {}  # In the order in which they were opened.
        self.guarantees: WireGuarantees = WireGuarantees(
            engine="tcp",
            scope=SharingScope.NETWORK,
            max_body_bytes=self._config.max_body_bytes,
            encrypted=self._config.credentials is not None,
            authenticated=bool(self._config.cluster_key) or self._config.credentials is not None,
        )

    async def listen(self, address: str, handlers: Handlers) -> TcpListener:
        where = Address.parse(address)
        if self._closed:
            raise Unavailable("this node's peer connections are closed", outcome=Outcome.NOT_APPLIED)
        if not where.loopback:
            self._require_protection(address)
        listener = TcpListener(self._config, handlers)

        def protocol() -> AcceptedConnection:
            return AcceptedConnection(listener, self._entropy.secret(16))

        try:
            if where.path:
                await self._remove_stale(where)
                server = await self._loop.create_unix_server(protocol, where.path, start_serving=False)
                Path(where.path).chmod(0o600)  # Before any client can connect.
                await server.start_serving()
            else:
                server = await self._loop.create_server(protocol, where.host, where.port, backlog=1024)
                where = Address(where.host, server.sockets[0].getsockname()[1])
        except OSError as error:
            raise InvalidConfiguration(
                f"cannot listen at {address}: {_reason(error)}", hint=_hint(error, where)
            ) from error
        listener.serve(server, where)
        self._listeners.append(listener)
        return listener

    def _require_protection(self, address: str) -> None:
        config = self._config
        if config.credentials is not None:
            config.credentials.contexts()  # Fail now, and not when the first peer connects.
        elif not (config.mesh and config.cluster_key):
            raise InvalidConfiguration(
                f"listening at {address}, beyond this machine, needs a cluster key or mutual TLS",
                hint="run `coterie security cluster-key` once and set COTERIE_CLUSTER_KEY to its output "
                "on all nodes, or listen at 127.0.0.1:0",
            )

    async def _remove_stale(self, where: Address) -> None:
        """Remove a socket file left behind by a dead process. Raises `OSError` if it is still in use."""
        path = Path(where.path)
        if not path.is_socket():
            return
        try:
            transport, _ = await self._loop.create_unix_connection(asyncio.Protocol, where.path)
        except ConnectionRefusedError:
            path.unlink(missing_ok=True)
        else:
            transport.abort()
            raise OSError(errno.EADDRINUSE, "address in use")

    def connect(self, address: str) -> TcpChannel:
        channel = TcpChannel(address, self._config, self._entropy, closed=self._closed)
        self._channels = {known: None for known in self._channels if not known.closed}
        self._channels[channel] = None
        return channel

    async def close(self) -> None:
        self._closed = True
        for channel in self._channels:
            await channel.close()
        for listener in self._listeners:
            await listener.close()
        self._channels.clear()
        self._listeners.clear()


def _reason(error: OSError) -> str:
    if error.errno == errno.EADDRINUSE:
        return "the address is in use"
    return error.strerror or str(error)


def _hint(error: OSError, where: Address) -> str | None:
    if error.errno == errno.EADDRINUSE:
        hint = "stop the process that uses it, or choose a free port"
        if not where.path:
            hint += f": {where.host}:0"
        return hint
    if error.errno == errno.EACCES and where.port and where.port < 1024:
        return "ports below 1024 require root"
    return None
