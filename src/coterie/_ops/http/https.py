"""TLS for the gateway. Unlike `create_server(ssl=...)`, this limits handshakes and reloads certificates."""

import asyncio
import logging
import socket
import ssl
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import cast

from coterie._core.concurrency.background import cancel_and_wait
from coterie._core.errors import InvalidConfiguration
from coterie._core.telemetry.repeats import LogRateLimiter

from .config import GatewayConfig
from .floods import SilentConnections, host_of

_log = logging.getLogger("coterie.gateway")

_MAX_HANDSHAKES = 256


class Https(asyncio.Protocol):
    """The protocol that all new connections start with. `connection` makes their protocol after TLS."""

    def __init__(
        self, config: GatewayConfig, connection: Callable[[], asyncio.BaseProtocol], alpn: Sequence[str] = ()
    ) -> None:
        self._alpn = alpn
        self._config = config
        self._connection = connection
        self._repeats = LogRateLimiter()
        self._handshakes = SilentConnections[asyncio.Task[None]]()
        self._files = self._stat()
        self._context = self._load()

    def reload(self) -> None:
        """Reload the certificate files if they changed. If they are unusable, keep the old certificate."""
        if (files := self._stat()) != self._files:
            self._files = files
            try:
                self._context = self._load()
            except InvalidConfiguration as error:
                _log.warning("%s; the previous certificate stays in use", error.message)

    def _stat(self) -> list[tuple[int, int]]:
        names = (self._config.certificate, self._config.private_key, self._config.client_ca)
        with suppress(OSError):
            stats = [Path(name).stat() for name in names if name]
            return [(stat.st_mtime_ns, stat.st_size) for stat in stats]
        return []

    def _load(self) -> ssl.SSLContext:
        config = self._config
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.verify_flags |= ssl.VERIFY_X509_STRICT  # As a default context has it.
        if self._alpn:
            context.set_alpn_protocols(self._alpn)
        try:
            context.load_cert_chain(config.certificate, config.private_key or None, password="")
            if config.client_ca:
                context.load_verify_locations(config.client_ca)
                # Health probes and clients with a token present no certificate.
                context.verify_mode = ssl.CERT_OPTIONAL
        except OSError as error:
            raise InvalidConfiguration(
                f"[gateway] certificate, private_key or client_ca cannot be loaded: {error}",
                hint="they must be PEM files, and the key must match the certificate and have no password",
            ) from error
        return context

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        host = host_of(transport)
        try:
            accepted: socket.socket = transport.get_extra_info("socket").dup()
        except OSError:  # The process has run out of file descriptors.
            return
        finally:
            cast("asyncio.Transport", transport).abort()  # The duplicate keeps the connection open.
        is_full = len(self._handshakes.hosts) >= _MAX_HANDSHAKES
        oldest = self._handshakes.evict() if is_full else None
        if oldest:
            if self._repeats.admit("full", oldest.get_loop().time()):
                _log.warning(
                    "the gateway is refusing connections: too many handshakes, the latest from %s", host
                )
            # Cancel later, so that the task has started and will close its socket.
            oldest.get_loop().call_soon(oldest.cancel)
        task = asyncio.create_task(self._handshake(accepted, host))
        self._handshakes.add(task, host)
        task.add_done_callback(self._handshakes.discard)

    async def _handshake(self, accepted: socket.socket, host: str) -> None:
        loop = asyncio.get_running_loop()
        try:
            await loop.connect_accepted_socket(
                self._connection,
                accepted,
                ssl=self._context,
                ssl_handshake_timeout=self._config.head_timeout_s,
                ssl_shutdown_timeout=self._config.stall_timeout_s,
            )
        except ssl.SSLError as error:
            reason = str(getattr(error, "verify_message", None) or getattr(error, "reason", "unknown"))
            if self._repeats.admit(reason, loop.time()):
                _log.warning("an HTTPS handshake failed (from %s; logged once a minute): %s", host, reason)
        except OSError:
            return  # The client disconnected or sent nothing.

    async def close(self) -> None:
        """Cancel the handshakes in progress."""
        await asyncio.sleep(0)  # A task that is cancelled before it starts would not close its socket.
        await cancel_and_wait(tuple(self._handshakes.hosts))
