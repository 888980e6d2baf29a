"""The calling end: a channel towards one address, and the connection that it keeps."""

from __future__ import annotations

import asyncio
import ssl
from typing import Any

from ...errors import Outcome, PermissionDenied, ProtocolError, Unavailable
from ...ports.entropy import Entropy
from ...ports.tls import Contexts
from ..common.calling import CallChannel, Calling
from ._handshake import CallerHandshake
from .config import Address, WireConfig
from .connection import TcpConnection
from .messages import Extend, Message, Reconnect, Welcome
from .tls import TlsStream

__all__ = ["TcpChannel"]


class CallingConnection(Calling, TcpConnection):
    """A connection to a listener."""

    def __init__(self, channel: TcpChannel, config: WireConfig, nonce: bytes) -> None:
        TcpConnection.__init__(self, config)
        Calling.__init__(self)
        self._channel = channel
        self._nonce = nonce
        self._handshake: CallerHandshake

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        self.tls: TlsStream | None = self._channel.start_tls(self)
        if self.tls is None:
            self._say_hello(self.limits.keys())
        else:
            self.tls.receive(b"")

    def before_greeting(self, data: bytes) -> bytes:
        if self.tls is None:
            return data
        before, data = self.tls.peer, self.tls.receive(data)
        if self.tls.peer is not before:
            self._say_hello(())
        return data

    def _say_hello(self, keys: tuple[str, ...]) -> None:
        self._handshake = CallerHandshake(
            keys, self._nonce, self.ends(caller="sockname", listener="peername")
        )
        self.send(self._handshake.hello())

    def greet(self, message: Message) -> None:
        proof = self._handshake.receive(message)
        if proof is not None:
            self.send(proof)
        if self.tls is not None and isinstance(message, Welcome):
            self.tls.set_name(message.nonce)
        self.established()
        if not self.ready.done():  # The attempt to connect may just have been cancelled.
            self.ready.set_result(None)

    def received_other(self, message: Any) -> None:
        if isinstance(message, Reconnect) and self.tls is not None:
            self.rotate(outdated=True)
        elif isinstance(message, Extend) and self.tls is not None:
            self.vouch_for(message.connection, self._channel.replaced)
        else:
            super().received_other(message)

    def rotate(self, *, outdated: bool) -> None:
        if self in self._channel.replaced and not self.pending and not self.streams:
            self.close(Unavailable("the connection was replaced"))
        elif outdated and not self.draining:
            self._channel.reconnect()

    def lost(self, reason: Exception) -> None:
        super().lost(reason)
        self._channel.replaced.pop(self, None)

    def discard(self) -> None:
        """Close a connection whose opening has failed or was cancelled."""
        self.ready.cancel()
        if (transport := self._transport) is not None:
            transport.abort()
            if not transport.is_closing():  # uvloop has closed it on cancellation, and will not say so.
                self.connection_lost(None)

    def worth_a_warning(self) -> bool:
        # Nothing is wrong with a peer that drains, and one line is enough for a series of failures.
        return not isinstance(self.reason, Unavailable) and self._channel.may_warn()


class TcpChannel(CallChannel[CallingConnection]):
    """Calls one address. After a failure to connect it waits before the next attempt, longer each time."""

    def __init__(self, address: str, config: WireConfig, entropy: Entropy, *, closed: bool = False) -> None:
        self._where = Address.parse(address)
        super().__init__(str(self._where), config, closed=closed)
        self._config = config
        self._entropy = entropy
        self._failures = 0
        self._last_failure = ""
        self._warned = False
        self._not_before = 0.0
        self._credentials = config.credentials if config.needs_tls(local=self._where.loopback) else None
        self._sessions: dict[Contexts, ssl.SSLSession | None] = {}
        """The last TLS session, under the only contexts that can resume it."""
        self._quick = True
        """Whether to try `Contexts.resuming`: until the peer refuses it."""

    def start_tls(self, connection: CallingConnection) -> TlsStream | None:
        """Return TLS for a new connection, if this address needs it."""
        if self._credentials is None:
            return None
        session = self._sessions.pop(self._credentials.contexts(), None)
        return TlsStream(self._credentials, connection.write, self.address, session, quick=self._quick)

    def may_warn(self) -> bool:
        """Return True once after each successful connection."""
        warned, self._warned = self._warned, True
        return not warned

    def _begin_to_connect(self) -> asyncio.Task[CallingConnection]:
        if self._time() < self._not_before:
            raise Unavailable(
                f"{self.address} could not be reached, {self._failures} times in a row: {self._last_failure}",
                outcome=Outcome.NOT_APPLIED,
            )
        return super()._begin_to_connect()

    async def _connect(self) -> CallingConnection:
        try:
            connection = await self._resume_quickly() or await self._open_connection()
        except (OSError, ProtocolError, PermissionDenied, Unavailable, TimeoutError) as error:
            self._failures += 1
            wait_s = min(self._config.longest_backoff_s, 0.01 * 2.0 ** min(self._failures, 20))
            self._not_before = self._time() + wait_s * self._entropy.random()
            self._last_failure = _reason(error)
            # A peer with a wrong key or certificate may be a stranger on a dead node's port. It counts as
            # unavailable, so that the call goes to another node.
            if isinstance(error, PermissionDenied) and not (self._credentials or self._config.cluster_key):
                raise
            raise Unavailable(
                f"{self.address} cannot be reached: {self._last_failure}", outcome=Outcome.NOT_APPLIED
            ) from error
        self._failures, self._not_before, self._warned = 0, 0.0, False
        if connection.tls is not None:
            self._sessions = {connection.tls.contexts: connection.tls.ssl.session}
        old, self._connection = self._connection, connection
        if old is not None and old.open:
            self.replaced[old] = None
            old.review()
        for old in self.replaced:  # A stream may run for longer than any certificate lasts.
            if old.open and old.tls is not None:
                connection.send(Extend(old.tls.name))
        return connection

    async def _resume_quickly(self) -> CallingConnection | None:
        """Resume the last session with a cheaper key exchange, if there is one. See decision 38."""
        contexts = self._credentials.contexts() if self._credentials else None
        if not (self._quick and contexts and contexts.resuming and self._sessions.get(contexts)):
            return None
        try:
            connection = await self._open_connection()
        except PermissionDenied:
            self._quick = False
            return None
        if connection.tls is not None and connection.tls.ssl.session_reused:
            return connection
        await self._disconnect(connection)  # A new session must use the group that the machine prefers.
        return None

    async def _open_connection(self) -> CallingConnection:
        config, where = self._config, self._where
        if self._credentials is not None:
            self._credentials.check(self._credentials.contexts().certificate)  # A TLS alert would say less.

        made: list[CallingConnection] = []

        def protocol() -> CallingConnection:
            made.append(CallingConnection(self, config, self._entropy.secret(16)))
            return made[-1]

        async with asyncio.timeout(config.connect_timeout_s):
            try:
                if where.path:
                    _, connection = await self._loop.create_unix_connection(protocol, where.path)
                else:
                    _, connection = await self._loop.create_connection(protocol, where.host, where.port)
                await connection.ready
            except BaseException:
                for each in made:
                    each.discard()
                raise
        connection.peer = self.address
        return connection

    async def _disconnect(self, connection: CallingConnection) -> None:
        connection.close(Unavailable("the channel was closed"))
        await connection.closed


def _reason(error: Exception) -> str:
    if isinstance(error, TimeoutError):
        return "no answer in time"
    if isinstance(error, OSError):
        return error.strerror or str(error) or "the connection was closed while it was made"
    return str(error)
