"""The client side of the wire: a channel to one address, and its connection."""

import asyncio
import ssl
from collections import deque
from collections.abc import AsyncGenerator, Awaitable
from contextlib import suppress
from math import inf

from coterie._core.concurrency.background import backoff_s, cancel_and_wait, ignore_error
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
    failure_of,
    refused,
    too_large,
)
from coterie._core.errors import DeadlineExceeded, Outcome, PermissionDenied, ProtocolError, Unavailable
from coterie._core.ports.context import Metadata
from coterie._core.ports.entropy import Entropy
from coterie._core.ports.tls import Contexts

from ._handshake import CallerHandshake
from .config import Address, WireConfig
from .connection import TcpConnection
from .deadlines import Deadlines
from .messages import Extend, Message, Reconnect, Welcome
from .tls import TlsStream


class _Expired(Exception):
    """A call's deadline has passed."""


class IncomingStream:
    """The reader's state of a stream: the buffered items, and how the stream ended."""

    __slots__ = ("deadline", "end", "items", "taken", "waiter")

    def __init__(self, deadline: float) -> None:
        self.deadline: float = deadline
        self.items: deque[bytes] = deque()
        self.end: Exception | None = None
        self.taken: int = 0
        self.waiter: asyncio.Future[None] | None = None

    def wake(self) -> None:
        if self.waiter is not None and not self.waiter.done():
            self.waiter.set_result(None)


class CallingConnection(TcpConnection):
    """A connection to a listener, which matches replies to calls."""

    def __init__(self, channel: TcpChannel, config: WireConfig, nonce: bytes) -> None:
        super().__init__(config)
        self.ready: asyncio.Future[None] = self.loop.create_future()
        """Done once the handshake is complete, or has failed."""
        self.draining: bool = False
        """Whether the listener is draining and accepts no new calls."""
        self.pending: dict[int, tuple[asyncio.Future[bytes], float]] = {}
        """The requests in flight, by id: the future for the reply, and the deadline."""
        self.streams: dict[int, IncomingStream] = {}
        self.deadlines: Deadlines = Deadlines(self.loop, self._sweep)
        self.last_id: int = 0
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
        before = self.tls.peer
        data = self.tls.receive(data)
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

    def received(self, message: object) -> None:
        if isinstance(message, CallReply):
            try:  # noqa: SIM105 - this runs for each call, and `suppress` would cost more than all of it
                self.pending[message.id][0].set_result(message.body)
            except KeyError, asyncio.InvalidStateError:
                pass  # The caller was cancelled, or the call timed out.
        elif isinstance(message, ErrorReply):
            self._end_call(message.id, failure_of(message))
        elif isinstance(message, Refusal):
            self._end_call(message.id, refused(message))
        elif isinstance(message, StreamItem):
            stream = self.streams.get(message.id)
            if stream is not None:
                if len(stream.items) >= self.limits.credit_items:
                    raise ProtocolError("the peer sent more items than flow control allows")
                stream.items.append(message.body)
                stream.wake()
        elif isinstance(message, End):
            self._end_call(message.id, StopAsyncIteration())
        elif isinstance(message, Goodbye):
            self.draining = True
            self.send(Goodbye())
        else:
            self.received_other(message)

    def received_other(self, message: object) -> None:
        if isinstance(message, Reconnect) and self.tls is not None:
            self.rotate(outdated=True)
        elif isinstance(message, Extend) and self.tls is not None:
            self.vouch_for(message.connection, self._channel.replaced)
        else:
            super().received_other(message)

    def unsent(self, message: object, error: Exception) -> None:
        if isinstance(message, CallRequest):
            self._end_call(message.id, error)

    def _end_call(self, id_: int, error: Exception) -> None:
        call = self.pending.get(id_)
        if call is not None and not call[0].done():
            call[0].set_exception(error)
        stream = self.streams.get(id_)
        if stream is not None and stream.end is None:
            stream.end = error
            stream.wake()

    def _sweep(self, now: float) -> float:
        """Fail the calls whose deadline has passed at `now`, and return the earliest remaining deadline."""
        deadlines = {id_: deadline for id_, (_, deadline) in self.pending.items()}
        deadlines.update((id_, stream.deadline) for id_, stream in self.streams.items())
        for id_, deadline in deadlines.items():
            if deadline <= now:
                self._end_call(id_, _Expired())
                self.send(Cancel(id_))
                if id_ in self.streams:
                    self.streams[id_].deadline = inf  # Expire it only once, however slow its reader is.
        return min((deadline for deadline in deadlines.values() if deadline > now), default=inf)

    def rotate(self, *, outdated: bool) -> None:
        if self in self._channel.replaced and not self.pending and not self.streams:
            self.close(Unavailable("the connection was replaced"))
        elif outdated and not self.draining:
            self._channel.reconnect()

    def lost(self, reason: Exception) -> None:
        self.deadlines.close()
        if not self.ready.done():
            self.ready.set_exception(reason)
            self.ready.exception()  # Mark it as retrieved, in case no task awaits it any more.
        why = f"the connection was lost while the call was in flight: {reason}"
        for id_ in (*self.pending, *self.streams):
            self._end_call(id_, Unavailable(why, outcome=Outcome.UNKNOWN))
        self._channel.replaced.pop(self, None)

    def discard(self) -> None:
        """Close a connection whose opening has failed or was cancelled."""
        self.ready.cancel()
        transport = self._transport
        if transport is not None:
            transport.abort()
            if not transport.is_closing():  # uvloop closed it on cancellation, without a callback.
                self.connection_lost(None)

    def worth_a_warning(self) -> bool:
        # A draining peer is normal, and one log line is enough for a series of failures.
        return not isinstance(self.reason, Unavailable) and self._channel.may_warn()


class TcpChannel:
    """Makes calls to one address. It connects on first use, and reconnects after losing the connection.

    Failed connection attempts are followed by exponential backoff.
    """

    def __init__(self, address: str, config: WireConfig, entropy: Entropy, *, closed: bool = False) -> None:
        self._where = Address.parse(address)
        self.address: str = str(self._where)
        self.closed: bool = closed
        self._loop = asyncio.get_running_loop()
        self._time = self._loop.time
        self._create_future = self._loop.create_future
        self._max_body_bytes = config.max_body_bytes
        self._connection: CallingConnection | None = None
        self._connecting: asyncio.Task[CallingConnection] | None = None
        self.replaced: dict[CallingConnection, None] = {}
        """Connections from before a certificate rotation, which stay open only to finish their calls."""
        self._config = config
        self._entropy = entropy
        self._failures = 0
        self._last_failure = ""
        self._warned = False
        self._not_before = 0.0
        self._credentials = config.credentials if config.needs_tls(local=self._where.loopback) else None
        self._sessions: dict[Contexts, ssl.SSLSession | None] = {}
        """The last TLS session, keyed by the only SSL contexts that can resume it."""
        self._try_quick = True
        """Whether to resume TLS sessions with a cheaper key exchange. False once the peer has refused it."""

    @property
    def pending(self) -> int:
        connection = self._connection
        count = 0 if connection is None else len(connection.pending) + len(connection.streams)
        if self.replaced:
            count += sum(len(old.pending) + len(old.streams) for old in self.replaced)
        return count

    async def request(
        self, target: str, body: bytes, *, timeout_s: float, metadata: Metadata | None = None
    ) -> bytes:
        # This is the hot path. Callable attributes that are not methods are quicker through local variables.
        size = len(body)
        time = self._time
        create_future = self._create_future
        if size > self._max_body_bytes or timeout_s <= 0:
            self._reject(target, size)
        deadline = time() + timeout_s
        connection = self._connection
        if connection is None or connection.congested or connection.draining or connection.reason is not None:
            connection = await self._connected(deadline)
            timeout_s = deadline - time()
        id_ = connection.last_id + 1
        connection.last_id = id_
        connection.send(CallRequest(id_, target, timeout_s, body, metadata), size)
        future: asyncio.Future[bytes] = create_future()
        connection.pending[id_] = future, deadline
        if deadline < connection.deadlines.next:
            connection.deadlines.watch(deadline)
        try:
            return await future
        except _Expired:
            raise DeadlineExceeded(f"{target} did not respond in time") from None
        except asyncio.CancelledError:
            connection.send(Cancel(id_))
            raise
        finally:
            del connection.pending[id_]

    async def stream(
        self, target: str, body: bytes, *, timeout_s: float | None, metadata: Metadata | None = None
    ) -> AsyncGenerator[bytes]:
        size = len(body)
        credit = self._config.credit_items
        if size > self._max_body_bytes or (timeout_s is not None and timeout_s <= 0):
            self._reject(target, size)
        began = self._time()
        deadline = inf if timeout_s is None else began + timeout_s
        connect_by = deadline
        if timeout_s is None:
            connect_by = began + self._config.connect_timeout_s
        connection = await self._connected(connect_by)
        if timeout_s is not None:
            timeout_s = deadline - self._time()
        id_ = connection.last_id + 1
        connection.last_id = id_
        incoming = connection.streams[id_] = IncomingStream(deadline)
        if deadline < connection.deadlines.next:
            connection.deadlines.watch(deadline)
        try:
            connection.send(CallRequest(id_, target, timeout_s, body, metadata, credit), size)
            while True:
                while incoming.items:
                    item = incoming.items.popleft()
                    incoming.taken += 1
                    if incoming.taken * 2 >= credit:
                        connection.send(Credit(id_, incoming.taken))
                        incoming.taken = 0
                    yield item
                if isinstance(incoming.end, StopAsyncIteration):
                    return
                if isinstance(incoming.end, _Expired):
                    raise DeadlineExceeded(f"the stream {target} did not finish before its deadline")
                if incoming.end is not None:
                    raise incoming.end
                incoming.waiter = self._loop.create_future()
                await incoming.waiter
        finally:
            del connection.streams[id_]
            if incoming.end is None:
                connection.send(Cancel(id_))

    def _reject(self, target: str, size: int) -> None:
        """Raise the error for a call that may not be sent."""
        if size > self._max_body_bytes:
            raise too_large(size, self._max_body_bytes)
        raise DeadlineExceeded(f"the deadline passed before {target} was sent", outcome=Outcome.NOT_APPLIED)

    def datagram(self, body: bytes) -> None:
        connection = self._connection
        if connection is not None and connection.open:
            if not connection.congested and len(body) <= self._max_body_bytes:
                connection.send(Datagram(bytes(body)), len(body))
        else:
            self.reconnect()

    async def wait_lost(self) -> None:
        while self._connection is not None and not self._connection.closed.done():
            # A certificate rotation may replace the connection.
            await asyncio.shield(self._connection.closed)

    def reconnect(self) -> None:
        """Open a new connection in the background. Calls use the old one, if any, until it is ready."""
        if not self.closed and self._connecting is None:
            with suppress(Unavailable):
                self._begin_to_connect()

    async def close(self) -> None:
        if self.closed:
            return
        self.closed = True
        if self._connecting is not None:
            await cancel_and_wait([self._connecting])
        for connection in (self._connection, *self.replaced):
            if connection is not None and connection.open:
                await self._disconnect(connection)

    async def _connected(self, deadline: float) -> CallingConnection:
        """Return a connection that accepts calls, connecting or waiting out congestion if necessary.

        Raises `Unavailable`, `DeadlineExceeded` or `PermissionDenied`, all with the outcome `not_applied`.
        """
        while True:
            if self.closed:
                raise Unavailable(f"the channel to {self.address} is closed", outcome=Outcome.NOT_APPLIED)
            connection = self._connection
            if connection is not None and connection.open:
                if connection.draining:
                    raise Unavailable(f"{self.address} is draining", outcome=Outcome.NOT_APPLIED)
                if not connection.congested:
                    return connection
                waiting: Awaitable[object] = connection.writable()
            else:
                waiting = asyncio.shield(self._connecting or self._begin_to_connect())
            try:
                async with asyncio.timeout_at(deadline):
                    await waiting
            except TimeoutError:
                raise DeadlineExceeded(
                    f"{self.address} could not be reached in time", outcome=Outcome.NOT_APPLIED
                ) from None
            except asyncio.CancelledError:
                caller = asyncio.current_task()
                if caller is None or caller.cancelling() or not self.closed:
                    raise
                # `close` has cancelled the attempt to connect. The caller itself was not cancelled.

    def start_tls(self, connection: CallingConnection) -> TlsStream | None:
        """Return a `TlsStream` for a new connection, or None if this address needs no TLS."""
        if self._credentials is None:
            return None
        session = self._sessions.pop(self._credentials.contexts(), None)
        return TlsStream(self._credentials, connection.write, self.address, session, quick=self._try_quick)

    def may_warn(self) -> bool:
        """Return whether to log a warning, which is allowed once after each successful connection."""
        warned = self._warned
        self._warned = True
        return not warned

    def _begin_to_connect(self) -> asyncio.Task[CallingConnection]:
        if self._time() < self._not_before:
            raise Unavailable(
                f"{self.address} could not be reached, {self._failures} times in a row: {self._last_failure}",
                outcome=Outcome.NOT_APPLIED,
            )
        self._connecting = self._loop.create_task(self._connect())
        self._connecting.add_done_callback(self._on_connected)
        return self._connecting

    def _on_connected(self, connecting: asyncio.Task[CallingConnection]) -> None:
        self._connecting = None
        ignore_error(connecting)  # `reconnect` does not await the task.

    async def _connect(self) -> CallingConnection:
        """Open a connection, store it in `_connection` and return it. Raises as `_connected` does."""
        try:
            connection = await self._resume_quickly()
            if connection is None:
                connection = await self._open_connection()
        except (OSError, ProtocolError, PermissionDenied, Unavailable, TimeoutError) as error:
            self._failures += 1
            wait_s = backoff_s(self._failures, first_s=0.01, longest_s=self._config.longest_backoff_s)
            self._not_before = self._time() + wait_s * self._entropy.random()
            self._last_failure = _reason(error)
            # A peer with the wrong key or certificate may be an unrelated process on a dead node's port.
            # Report it as unavailable, so that the call goes to another node.
            if isinstance(error, PermissionDenied) and not (self._credentials or self._config.cluster_key):
                raise
            raise Unavailable(
                f"{self.address} cannot be reached: {self._last_failure}", outcome=Outcome.NOT_APPLIED
            ) from error
        self._failures = 0
        self._not_before = 0.0
        self._warned = False
        if connection.tls is not None:
            self._sessions = {connection.tls.contexts: connection.tls.ssl.session}
        old = self._connection
        self._connection = connection
        if old is not None and old.open:
            self.replaced[old] = None
            old.review()
        for old in self.replaced:  # A stream may outlive the certificate of its connection.
            if old.open and old.tls is not None:
                connection.send(Extend(old.tls.name))
        return connection

    async def _resume_quickly(self) -> CallingConnection | None:
        """Try to resume the last TLS session with a cheaper key exchange. Return None if that fails.

        On machines configured to prefer P-384, a resumed handshake is three times slower than with X25519.
        Offering only X25519 is acceptable for a resumed session, whose keys also depend on the secret of the
        first handshake.
        """
        contexts = self._credentials.contexts() if self._credentials else None
        if not (self._try_quick and contexts and contexts.resuming and self._sessions.get(contexts)):
            return None
        try:
            connection = await self._open_connection()
        except PermissionDenied:
            self._try_quick = False
            return None
        if connection.tls is not None and connection.tls.ssl.session_reused:
            return connection
        await self._disconnect(connection)  # A new session must use the machine's preferred key exchange.
        return None

    async def _open_connection(self) -> CallingConnection:
        config = self._config
        where = self._where
        if self._credentials is not None:
            self._credentials.check(self._credentials.contexts().certificate)  # Clearer than a TLS alert.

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
        """Close a connection that is open."""
        connection.close(Unavailable("the channel was closed"))
        await connection.closed


def _reason(error: Exception) -> str:
    if isinstance(error, TimeoutError):
        return "no response in time"
    if isinstance(error, OSError):
        return error.strerror or str(error) or "the connection was closed during the handshake"
    return str(error)
