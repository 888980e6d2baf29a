"""The server side of the wire: a listener and the connections that it has accepted."""

import asyncio
import re
from collections import defaultdict
from collections.abc import AsyncGenerator, Coroutine, Iterable
from contextlib import aclosing
from functools import partial
from math import inf
from pathlib import Path
from typing import Any

from coterie._core.concurrency.background import wait_at_most
from coterie._core.concurrency.forks import keep_from_children, return_to_children
from coterie._core.engines.common.calls import (
    CANCELLED,
    CallReply,
    Cancel,
    Credit,
    Datagram,
    End,
    ErrorReply,
    Goodbye,
    ReceivedRequest,
    Refusal,
    StreamItem,
    brief,
    failed,
    too_large,
)
from coterie._core.errors import (
    CoterieError,
    DeadlineExceeded,
    Outcome,
    Overloaded,
    PermissionDenied,
    ProtocolError,
    Unavailable,
)
from coterie._core.ports.usage import Usage
from coterie._core.ports.wire import Handlers
from coterie._core.telemetry.repeats import LogRateLimiter

from ._handshake import ListenerHandshake
from .config import Address, WireConfig
from .connection import TcpConnection
from .deadlines import Deadlines
from .messages import Extend, Message, Reconnect
from .tls import HANDSHAKE_RECORD, TlsStream

_REASONS_A_MINUTE = 20
"""The most distinct reasons for failed handshakes that are logged as warnings per minute."""
_UNWIND_S = 1.0
"""How long `close` waits for cancelled handlers to clean up."""


def _start(work: Coroutine[Any, Any, object], loop: asyncio.AbstractEventLoop) -> object:
    """Start a handler. Return its task, or its result if it has already finished.

    Most handlers never suspend, and an eager task saves them two turns of the loop.
    """
    task = asyncio.Task(work, loop=loop, eager_start=True)
    return task.result() if task.done() else task


class ServedCall:
    """The state of a call whose handler has not finished, including its credit if it is a stream."""

    __slots__ = ("credit", "deadline", "refilled", "stream", "task", "unwanted")

    def __init__(self, deadline: float | None, credit: int | None = None) -> None:
        self.task: asyncio.Task[object] | None = None
        self.deadline: float = inf if deadline is None else deadline
        self.unwanted: bool = False
        """Whether no reply is needed, because the caller has left or will time out on its own clock."""
        self.stream: bool = credit is not None
        self.credit: int = credit or 0
        self.refilled: asyncio.Future[None] | None = None

    def cancel(self) -> None:
        if not self.unwanted and self.task is not None:
            self.unwanted = True
            self.task.cancel()


class AcceptedConnection(TcpConnection):
    """A connection from a caller. It runs a handler for each call and sends back the result."""

    # Reply in small batches, so that the caller can process the first replies while the next are produced.
    portion = 64

    def __init__(self, listener: TcpListener, nonce: bytes) -> None:
        super().__init__(listener.config)
        self.listener = listener
        self.identity: str = ""
        """The name in the caller's verified certificate, or empty."""
        self.settled: bool = True
        """False while this caller may have calls in transit that a draining listener must wait for."""
        self.served: dict[int, ServedCall] = {}
        """The calls in progress, except those whose handlers finished as they were started."""
        self._handler = listener.handlers.request
        self._deadlines = Deadlines(self.loop, self._sweep)
        self._max_body_bytes = self.limits.max_body_bytes
        self._nonce = nonce
        self._handshake: ListenerHandshake
        self._awaits_first_byte = True

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        if self.listener.closed:
            self.listener.connections[self] = None
            self.close(Unavailable("the listener was closed", outcome=Outcome.NOT_APPLIED))
            return
        refusal = self.listener.admit(self)
        if refusal is not None:
            self.abort(refusal)

    def before_greeting(self, data: bytes) -> bytes:
        if self._awaits_first_byte:
            self._choose_handshake(tls=data[0] == HANDSHAKE_RECORD)
            self._awaits_first_byte = False
        return data if self.tls is None else self.tls.receive(data)

    def _choose_handshake(self, *, tls: bool) -> None:
        config = self.listener.config
        if tls and config.credentials is not None:
            self.tls: TlsStream | None = TlsStream(config.credentials, self.write)
            self._handshake = ListenerHandshake("", self._nonce)
        elif config.needs_tls(local=self._local):
            raise PermissionDenied(
                "this node requires mutual TLS: set COTERIE_CLUSTER_KEY, or get a certificate"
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

    def received_other(self, message: object) -> None:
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
            self.settled = False  # The caller may send calls right after its proof.
        if self._handshake.complete:
            self.established()

    def established(self) -> None:
        super().established()
        self.settled = True
        self.listener.end_handshake(self)
        if self.tls is not None and self.tls.peer is not None:
            self.identity = self.tls.peer.identity
            self.tls.set_name(self._nonce)
        if self.listener.draining:
            self.say_goodbye()

    def say_goodbye(self) -> None:
        """Notify the caller that the listener is draining.

        Messages are delivered in order. So once the caller's own `Goodbye` arrives, all its earlier calls
        have arrived too, and it will send no more.
        """
        if self.greeted:
            self.settled = False
            self.send(Goodbye())

    def worth_a_warning(self) -> bool:
        # Rejecting a caller after a drain is normal, and needs no warning.
        return self.greeted or (not self.listener.drained and self.listener.may_warn(str(self.reason)))

    # Backpressure: stop reading calls from a caller that does not read its replies. The calling end must not
    # do the same, because two ends that each wait for the other to read would deadlock.

    def pause_writing(self) -> None:
        super().pause_writing()
        self.pause()

    def resume_writing(self) -> None:
        super().resume_writing()
        self.resume()

    # Calls

    def received(self, message: object) -> None:
        if not isinstance(message, ReceivedRequest):
            self._handle_other(message)
            return
        # This is the hot path. Callable attributes that are not methods are quicker through local variables.
        id_ = message.id
        served = self.served
        time = self._time
        handler = self._handler
        timeout_s = message.timeout_s
        deadline = None if timeout_s is None else self.arrived + timeout_s
        if (
            (served and (id_ in served or len(served) >= self.limits.max_in_flight))
            or self.listener.draining
            or (deadline is not None and deadline <= time())  # It expired behind earlier calls.
        ):
            self._refuse(message)
            return
        message.deadline = deadline
        message.peer = self.peer
        message.identity = self.identity
        stream: ServedCall | None = None
        answer: Any
        try:
            if message.credit is None:
                answer = _start(handler(message), self.loop)
                if not isinstance(answer, asyncio.Task):
                    self._reply(id_, answer)
                    return
            else:
                stream = ServedCall(deadline, min(message.credit, self.limits.credit_items))
                items = self.listener.handlers.stream(message)
                answer = _start(self._send_stream(id_, items, stream), self.loop)
                if not isinstance(answer, asyncio.Task):
                    return
        except Exception as error:  # noqa: BLE001 - whatever a handler raises belongs to its caller
            self.fail(id_, error)
        except asyncio.CancelledError:
            self.fail(id_, CANCELLED)
        else:
            self._reply_when_done(id_, stream or ServedCall(deadline), answer)

    def _handle_other(self, message: object) -> None:
        """Handle any message other than a new call."""
        if isinstance(message, Cancel):
            served = self.served.get(message.id)
            if served is not None:
                served.cancel()
        elif isinstance(message, Credit):
            served = self.served.get(message.id)
            if served is not None:
                served.credit = min(served.credit + message.items, self.limits.credit_items)
                if served.refilled is not None and not served.refilled.done():
                    served.refilled.set_result(None)
        elif isinstance(message, Datagram):
            self._handle_datagram(message)
        elif isinstance(message, Goodbye) and not self.settled:
            self.settled = True
            self.listener.check_idle()
        else:
            self.received_other(message)

    def _handle_datagram(self, message: Datagram) -> None:
        handler = self.listener.handlers.datagram
        if handler is not None:
            try:
                handler(message.body, self.peer)
            except Exception as error:  # noqa: BLE001 - a handler must not raise, but the peer is not to blame
                self.loop.call_exception_handler(
                    {"message": "a datagram handler raised an exception", "exception": error}
                )

    def _refuse(self, message: ReceivedRequest) -> None:
        """Refuse a call before a handler sees it."""
        error: CoterieError
        if message.id in self.served:
            raise ProtocolError(f"the call {message.id} is already in flight")
        if self.listener.draining:
            error = Unavailable("the node is draining")
        elif len(self.served) >= self.limits.max_in_flight:
            error = Overloaded(f"this connection has reached its limit of {len(self.served)} calls in flight")
        else:
            error = DeadlineExceeded("the deadline passed before the call started")
        self.send(Refusal(message.id, error.code, error.message))

    def _reply_when_done(self, id_: int, served: ServedCall, task: asyncio.Task[Any]) -> None:
        """Track a call whose handler has not finished, and reply when `task` finishes."""
        self.served[id_] = served
        served.task = task
        if served.deadline < self._deadlines.next:
            self._deadlines.watch(served.deadline)
        task.add_done_callback(partial(self._on_handler_done, id_, served))
        if not self.open:  # The handler's first step has closed the connection.
            served.cancel()

    def _on_handler_done(self, id_: int, served: ServedCall, task: asyncio.Task[Any]) -> None:
        del self.served[id_]
        error = CANCELLED if task.cancelled() else task.exception()
        if served.unwanted:
            pass  # The caller is no longer waiting for the reply.
        elif error is not None:
            self.fail(id_, error)
        elif not served.stream:
            try:
                self._reply(id_, task.result())
            except Exception as refused:  # noqa: BLE001 - too large, or no bytes at all
                self.fail(id_, refused)
        if self.listener.draining:
            self.listener.check_idle()

    def _reply(self, id_: int, body: bytes) -> None:
        """Send a handler's result. Raises an error if it is too large or the write buffer is overfull."""
        size = len(body)
        if size > self._max_body_bytes:
            raise too_large(size, self._max_body_bytes, outcome=Outcome.UNKNOWN)
        if self.congested and self._overfull:
            why = (
                f"the reply of {size} bytes was dropped: the caller has not read {self.unread_bytes} "
                "earlier bytes"
            )
            raise Overloaded(why, outcome=Outcome.UNKNOWN)
        self.send(CallReply(id_, body), size)

    @property
    def _overfull(self) -> bool:
        """Whether the write buffer is so full that only short error messages may be added.

        No new calls are accepted from a caller that is not reading, but many of its earlier calls may still
        produce replies.
        """
        return self.unread_bytes >= self.limits.max_unread_bytes

    def fail(self, id_: int, error: BaseException) -> None:
        """Send the caller the `error` that a handler raised."""
        failure = failed(id_, self.listener.handlers.failure(error))
        self.send(brief(failure) if self._overfull else failure)

    def unsent(self, message: object, error: Exception) -> None:
        if isinstance(message, (ErrorReply, Refusal)):
            self.send(brief(message))
        elif isinstance(message, (CallReply, StreamItem)):
            self.fail(message.id, error)

    async def _send_stream(self, id_: int, stream: AsyncGenerator[bytes], served: ServedCall) -> None:
        """Send the items of `stream` as the caller has credit for them."""
        async with aclosing(stream) as items:
            async for body in items:
                while served.credit <= 0 or self.congested:
                    if self.congested:  # Recheck after waking: other streams may have refilled the buffer.
                        await self.writable()
                    else:  # Out of credit. A peer may even have sent a negative amount.
                        served.refilled = self.loop.create_future()
                        await served.refilled
                size = len(body)
                if size > self._max_body_bytes:
                    raise too_large(size, self._max_body_bytes, outcome=Outcome.UNKNOWN)
                served.credit -= 1
                self.send(StreamItem(id_, body), size)
        self.send(End(id_))

    def _sweep(self, now: float) -> float:
        """Cancel the calls whose deadline has passed at `now`, and return the earliest remaining one."""
        for served in tuple(self.served.values()):
            if served.deadline <= now:
                served.deadline = inf  # Cancel only once, however long the handler's cleanup takes.
                served.cancel()
        return min((served.deadline for served in self.served.values()), default=inf)

    def lost(self, reason: Exception) -> None:
        self.settled = True
        self._deadlines.close()
        for served in tuple(self.served.values()):
            served.cancel()
        self.listener.forget(self)


class TcpListener:
    """Accepts connections and serves calls at one address."""

    def __init__(self, config: WireConfig, handlers: Handlers) -> None:
        self.handlers = handlers
        self.connections: dict[AcceptedConnection, None] = {}
        """The open connections, oldest first. They are closed in this order."""
        self.draining: bool = False
        self.closed: bool = False
        self._idle = asyncio.Event()
        self.config = config
        self.handshakes: defaultdict[str, dict[AcceptedConnection, None]] = defaultdict(dict)
        """The connections that are in their handshake, by host, oldest first."""
        self.drained: bool = False
        """Whether a drain has finished. New connections are rejected from then on."""
        self._address: Address | None = None
        self._server: asyncio.Server | None = None
        self._descriptors: list[int] = []
        self._repeats = LogRateLimiter(_REASONS_A_MINUTE)

    def serve(self, server: asyncio.Server, address: Address) -> None:
        self._server = server
        self._address = address
        self._descriptors = [each.fileno() for each in server.sockets]
        for descriptor in self._descriptors:
            keep_from_children(descriptor)

    @property
    def address(self) -> str:
        return str(self._address)

    @property
    def pending(self) -> int:
        return sum(len(connection.served) for connection in self.connections)

    def queues(self) -> Iterable[Usage]:
        """Yield the number of calls on each connection and the number of connections, with their limits."""
        for connection in self.connections:
            yield Usage("wire", "calls", len(connection.served), connection.limits.max_in_flight)
        yield Usage("wire", "connections", len(self.connections), self.config.max_connections)

    def admit(self, connection: AcceptedConnection) -> Overloaded | None:
        """Register a new connection. Return the error to reject it with, or None to accept it."""
        known = len(self.connections)
        handshakes = self.handshakes[connection.host]
        self.connections[connection] = None
        if len(handshakes) >= self.config.max_handshakes:
            return Overloaded(f"your host has reached the limit of {len(handshakes)} concurrent handshakes")
        if known >= self.config.max_connections:
            full = Overloaded(f"the listener has reached its limit of {known} connections")
            # Idle unauthenticated connections must not lock cluster members out. So drop the oldest handshake
            # of the host that has the most.
            busiest = max(self.handshakes.values(), key=len)
            if len(busiest) <= len(handshakes):
                return full
            oldest = next(iter(busiest))
            self.end_handshake(oldest)
            oldest.abort(full)
        handshakes[connection] = None
        return None

    def end_handshake(self, connection: AcceptedConnection) -> None:
        """Stop counting a connection towards its host's handshake limit. Idempotent."""
        handshakes = self.handshakes[connection.host]
        handshakes.pop(connection, None)
        if not handshakes:
            del self.handshakes[connection.host]

    def forget(self, connection: AcceptedConnection) -> None:
        """Remove a connection that has been lost."""
        self.connections.pop(connection, None)
        if self.draining:
            self.check_idle()
        self.end_handshake(connection)

    def check_idle(self) -> None:
        """Let a drain finish if no call is in progress or in transit."""
        if not any(connection.served or not connection.settled for connection in self.connections):
            self._idle.set()

    def may_warn(self, reason: str) -> bool:
        """Return whether to log a warning about a failed handshake: once a minute for each reason."""
        return self._repeats.admit(re.sub(r"\d+", "", reason), asyncio.get_running_loop().time())

    async def drain(self, timeout_s: float) -> int:
        if not self.draining:
            self.draining = True
            for connection in self.connections:
                connection.say_goodbye()
        self._idle.clear()
        self.check_idle()
        try:
            await wait_at_most(self._idle, timeout_s)
        finally:
            self.drained = True
        return self.pending

    async def close(self) -> None:
        if self.closed:
            return
        self.closed = True
        for descriptor in self._descriptors:
            return_to_children(descriptor)
        if self._server is not None:
            self._server.close()
        lost = [connection.closed for connection in self.connections]
        await self._close_connections()
        await asyncio.gather(*lost)
        if self._address is not None and self._address.path:
            Path(self._address.path).unlink(missing_ok=True)

    async def _close_connections(self) -> None:
        """Close all connections, cancel their handlers, and briefly wait for the handlers to clean up."""
        served = [each for connection in self.connections for each in connection.served.values()]
        for connection in tuple(self.connections):
            connection.close(Unavailable("the listener was closed", outcome=Outcome.UNKNOWN))
        for each in served:
            each.cancel()
        me = asyncio.current_task()
        tasks = [each.task for each in served if each.task is not None and each.task is not me]
        if tasks:
            await asyncio.wait(tasks, timeout=_UNWIND_S)
