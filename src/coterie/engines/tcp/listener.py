"""The answering end: the connections that were accepted, and the listener that they belong to."""

from __future__ import annotations

import asyncio
import re
from collections import defaultdict
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from ...errors import Outcome, Overloaded, PermissionDenied, Unavailable
from ...ports.forks import keep_from_children, return_to_children
from ...ports.repeats import Repeats
from ...ports.usage import Usage
from ...ports.wire import Handlers
from ..common.answering import Answering, CallListener
from ..common.steps import Steps
from ._handshake import ListenerHandshake
from .config import Address, WireConfig
from .connection import TcpConnection
from .messages import Extend, Message, Reconnect
from .tls import HANDSHAKE_RECORD, TlsStream

__all__ = ["TcpListener"]

_REASONS_A_MINUTE = 20
"""How many different reasons for failed handshakes are logged as warnings in a minute."""


class AcceptedConnection(Answering, TcpConnection):
    """A connection from a caller."""

    listener: TcpListener
    portion = 64
    # So that the caller can continue with the first answers while it gets the next ones.

    def __init__(self, listener: TcpListener, nonce: bytes) -> None:
        TcpConnection.__init__(self, listener.config)
        Answering.__init__(self, listener)
        self._nonce = nonce
        self._handshake: ListenerHandshake
        self._silent = True

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        if self.listener.closed:
            self.listener.connections[self] = None
            self.close(Unavailable("the listener was closed", outcome=Outcome.NOT_APPLIED))
        elif (refusal := self.listener.admit(self)) is not None:
            self.abort(refusal)

    def before_greeting(self, data: bytes) -> bytes:
        if self._silent:
            self._choose_handshake(tls=data[0] == HANDSHAKE_RECORD)
            self._silent = False
        return data if self.tls is None else self.tls.receive(data)

    def _choose_handshake(self, *, tls: bool) -> None:
        config = self.listener.config
        if tls and config.credentials is not None:
            self.tls: TlsStream | None = TlsStream(config.credentials, self.write)
            self._handshake = ListenerHandshake("", self._nonce)
        elif config.needs_tls(local=self._local):
            raise PermissionDenied(
                "this node demands mutual TLS: set COTERIE_CLUSTER_KEY, or get a certificate"
            )
        else:
            ends = self.ends(caller="peername", listener="sockname")
            self._handshake = ListenerHandshake(config.keys(), self._nonce, ends)

    @property
    def _local(self) -> bool:
        if not self.host:
            return self.listener.address.startswith("unix:")
        return Address(self.host.removeprefix("::ffff:"), 0).loopback

    def rotate(self, *, outdated: bool) -> None:
        if outdated:
            self.send(Reconnect())

    def received_other(self, message: Any) -> None:
        if not isinstance(message, Extend) or self.tls is None:
            super().received_other(message)
        elif self.vouch_for(message.connection, self.listener.connections):
            self.send(message)

    def greet(self, message: Message) -> None:
        if self.listener.drained and self.settled:
            raise Unavailable("the node is draining", outcome=Outcome.NOT_APPLIED)
        answer = self._handshake.receive(message)
        if answer is not None:
            self.send(answer)
            self.settled = False  # The caller may send calls behind its proof.
        if self._handshake.complete:
            self.established()

    def established(self) -> None:
        super().established()
        self.settled: bool = True
        self.listener.end_handshake(self)
        if self.tls is not None and self.tls.peer is not None:
            self.identity: str = self.tls.peer.identity
            self.tls.set_name(self._nonce)
        if self.listener.draining:
            self.say_goodbye()

    def say_goodbye(self) -> None:
        if self.greeted:
            super().say_goodbye()

    def worth_a_warning(self) -> bool:
        # A caller that comes after a drain is told so, which is nothing to worry about.
        return self.greeted or (not self.listener.drained and self.listener.may_warn(str(self.reason)))

    # A caller that does not read its answers may not ask for more. The calling end does not do the same: two
    # ends that both wait for the other to read would wait forever.

    def pause_writing(self) -> None:
        super().pause_writing()
        self.pause()

    def resume_writing(self) -> None:
        super().resume_writing()
        self.resume()


class TcpListener(CallListener[AcceptedConnection]):
    """Answers at one address."""

    def __init__(self, config: WireConfig, handlers: Handlers, steps: Steps) -> None:
        super().__init__(handlers, steps)
        self.config = config
        self.handshakes: defaultdict[str, dict[AcceptedConnection, None]] = defaultdict(dict)
        """The connections that are in their handshake, by host, oldest first."""
        self.drained: bool = False
        """Whether a drain has ended: from then on new connections are refused."""
        self._address: Address | None = None
        self._server: asyncio.Server | None = None
        self._descriptors: list[int] = []
        self._repeats = Repeats(_REASONS_A_MINUTE)

    def serve(self, server: asyncio.Server, address: Address) -> None:
        self._server = server
        self._address = address
        self._descriptors = [each.fileno() for each in server.sockets]
        for descriptor in self._descriptors:
            keep_from_children(descriptor)

    @property
    def address(self) -> str:
        return str(self._address)

    def queues(self) -> Iterable[Usage]:
        yield from super().queues()
        yield Usage("wire", "connections", len(self.connections), self.config.max_connections)

    def admit(self, connection: AcceptedConnection) -> Overloaded | None:
        """Take a new connection; return why it must be refused, if it must."""
        known, handshakes = len(self.connections), self.handshakes[connection.host]
        self.connections[connection] = None
        if len(handshakes) >= self.config.max_handshakes:
            return Overloaded(
                f"{len(handshakes)} connections of your host are in their handshake, the most that may"
            )
        if known >= self.config.max_connections:
            full = Overloaded(f"the listener has {known} connections, the most it may")
            # Silent strangers must not keep members out: the host with the most handshakes loses its oldest.
            most = max(self.handshakes.values(), key=len)
            if len(most) <= len(handshakes):
                return full
            oldest = next(iter(most))
            self.end_handshake(oldest)
            oldest.abort(full)
        handshakes[connection] = None
        return None

    def end_handshake(self, connection: AcceptedConnection) -> None:
        """Stop counting a connection against its host. Idempotent."""
        handshakes = self.handshakes[connection.host]
        handshakes.pop(connection, None)
        if not handshakes:
            del self.handshakes[connection.host]

    def forget(self, connection: AcceptedConnection) -> None:
        super().forget(connection)
        self.end_handshake(connection)

    def may_warn(self, reason: str) -> bool:
        """Return whether to log a warning about a failed handshake: once a minute for each reason."""
        return self._repeats.admit(re.sub(r"\d+", "", reason), asyncio.get_running_loop().time())

    async def drain(self, timeout_s: float) -> int:
        try:
            return await super().drain(timeout_s)
        finally:
            self.drained = True

    async def close(self) -> None:
        if self.closed:
            return
        self.closed = True
        for descriptor in self._descriptors:
            return_to_children(descriptor)
        if self._server is not None:
            self._server.close()
        lost = [connection.closed for connection in self.connections]
        await self.close_connections()
        await asyncio.gather(*lost)
        if self._address is not None and self._address.path:
            Path(self._address.path).unlink(missing_ok=True)
