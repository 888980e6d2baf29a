"""The calling end of a connection, on any wire, and the channel that keeps one."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncGenerator
from contextlib import suppress
from math import inf
from typing import Any, Generic, TypeVar

from ...errors import DeadlineExceeded, Outcome, ProtocolError, Unavailable
from ...ports.context import Metadata
from .calls import (
    Cancel,
    Credit,
    Datagram,
    End,
    Failed,
    Goodbye,
    Item,
    Refused,
    Reply,
    Request,
    failure_of,
    refused,
    too_large,
)
from .connection import CallConnection, CallLimits
from .shared import ignore_error
from .timers import Deadlines

__all__ = ["CallChannel", "Calling", "IncomingStream"]

C = TypeVar("C", bound="Calling")


class _Expired(Exception):
    """The time of a call is over."""


class IncomingStream:
    """A stream as its reader sees it: the items that it has not taken yet, and how it ended."""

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


class Calling(CallConnection):
    """The end that calls: pairs answers with calls."""

    def __init__(self) -> None:
        self.ready: asyncio.Future[None] = self.loop.create_future()
        """Done once the handshake is complete, or has failed."""
        self.draining: bool = False
        """Whether the listener takes no new calls."""
        self.pending: dict[int, tuple[asyncio.Future[bytes], float]] = {}
        """The requests under way: where the reply goes, and the deadline."""
        self.streams: dict[int, IncomingStream] = {}
        self.deadlines: Deadlines = Deadlines(self.loop, self._sweep)
        self.last_id: int = 0

    def received(self, message: Any) -> None:
        if isinstance(message, Reply):
            try:  # noqa: SIM105 - this runs for each call, and `suppress` would cost more than all of it
                self.pending[message.id][0].set_result(message.body)
            except (KeyError, asyncio.InvalidStateError):
                pass  # Its caller has left, or its time is over.
        elif isinstance(message, Failed):
            self._end(message.id, failure_of(message))
        elif isinstance(message, Refused):
            self._end(message.id, refused(message))
        elif isinstance(message, Item):
            if (stream := self.streams.get(message.id)) is not None:
                if len(stream.items) >= self.limits.credit_items:
                    raise ProtocolError("the peer sent more items than it had credit for")
                stream.items.append(message.body)
                stream.wake()
        elif isinstance(message, End):
            self._end(message.id, StopAsyncIteration())
        elif isinstance(message, Goodbye):
            self.draining = True
            self.send(Goodbye())
        else:
            self.received_other(message)

    def unsent(self, message: Any, error: Exception) -> None:
        if isinstance(message, Request):
            self._end(message.id, error)

    def _end(self, id_: int, error: Exception) -> None:
        call = self.pending.get(id_)
        if call is not None and not call[0].done():
            call[0].set_exception(error)
        stream = self.streams.get(id_)
        if stream is not None and stream.end is None:
            stream.end = error
            stream.wake()

    def _sweep(self, now: float) -> float:
        """End the calls whose time is over at `now`; return the earliest deadline of the others."""
        deadlines = {id_: deadline for id_, (_, deadline) in self.pending.items()}
        deadlines.update((id_, stream.deadline) for id_, stream in self.streams.items())
        for id_, deadline in deadlines.items():
            if deadline <= now:
                self._end(id_, _Expired())
                self.send(Cancel(id_))
                if id_ in self.streams:
                    self.streams[id_].deadline = inf  # Its reader may take its time to notice.
        return min((deadline for deadline in deadlines.values() if deadline > now), default=inf)

    def lost(self, reason: Exception) -> None:
        self.deadlines.close()
        if not self.ready.done():
            self.ready.set_exception(reason)
            self.ready.exception()  # It may be that nobody waits for it any more.
        why = f"the connection was lost while the call was under way: {reason}"
        for id_ in (*self.pending, *self.streams):
            self._end(id_, Unavailable(why, outcome=Outcome.UNKNOWN))


class CallChannel(Generic[C]):
    """Calls one address. Connects at the first use, and again after a loss."""

    def __init__(self, address: str, limits: CallLimits, *, closed: bool = False) -> None:
        self.address: str = address
        self.closed: bool = closed
        self._limits = limits
        self._loop = asyncio.get_running_loop()
        self._time = self._loop.time
        self._create_future = self._loop.create_future
        self._max_body_bytes = limits.max_body_bytes
        self._connection: C | None = None
        self._connecting: asyncio.Task[C] | None = None
        self.replaced: dict[C, None] = {}
        """Connections from before a rotation of certificates, which only finish their calls."""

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
        # This runs for each call. Attributes that are no methods are called by way of a local variable, for
        # which CPython 3.11 has a quick path.
        size, time, create_future = len(body), self._time, self._create_future
        if size > self._max_body_bytes or timeout_s <= 0:
            self._reject(target, size)
        deadline = time() + timeout_s
        connection = self._connection
        if connection is None or connection.congested or connection.draining or connection.reason is not None:
            connection = await self._connected(deadline)
            timeout_s = deadline - time()
        id_ = connection.last_id = connection.last_id + 1
        connection.send(Request(id_, target, timeout_s, body, metadata), size)
        future: asyncio.Future[bytes] = create_future()
        connection.pending[id_] = future, deadline
        if deadline < connection.deadlines.next:
            connection.deadlines.watch(deadline)
        try:
            return await future
        except _Expired:
            raise DeadlineExceeded(f"{target} gave no answer in time") from None
        except asyncio.CancelledError:
            connection.send(Cancel(id_))
            raise
        finally:
            del connection.pending[id_]

    async def stream(
        self, target: str, body: bytes, *, timeout_s: float | None, metadata: Metadata | None = None
    ) -> AsyncGenerator[bytes, None]:
        size, credit = len(body), self._limits.credit_items
        if size > self._max_body_bytes or (timeout_s is not None and timeout_s <= 0):
            self._reject(target, size)
        began = self._time()
        deadline = inf if timeout_s is None else began + timeout_s
        connection = await self._connected(
            began + self._limits.connect_timeout_s if timeout_s is None else deadline
        )
        if timeout_s is not None:
            timeout_s = deadline - self._time()
        id_ = connection.last_id = connection.last_id + 1
        incoming = connection.streams[id_] = IncomingStream(deadline)
        if deadline < connection.deadlines.next:
            connection.deadlines.watch(deadline)
        try:
            connection.send(Request(id_, target, timeout_s, body, metadata, credit), size)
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
                    raise DeadlineExceeded(f"{target} did not end in time")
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
        raise DeadlineExceeded(f"there was no time left for {target}", outcome=Outcome.NOT_APPLIED)

    def datagram(self, body: bytes) -> None:
        connection = self._connection
        if connection is not None and connection.open:
            if not connection.congested and len(body) <= self._max_body_bytes:
                connection.send(Datagram(bytes(body)), len(body))
        else:
            self.reconnect()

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
            self._connecting.cancel()
            await asyncio.gather(self._connecting, return_exceptions=True)
        for connection in (self._connection, *self.replaced):
            if connection is not None and connection.open:
                await self._disconnect(connection)

    async def _connected(self, deadline: float) -> C:
        """Return a connection that takes calls.

        Raises `Unavailable`, `DeadlineExceeded` or `PermissionDenied`, all not applied.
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
                waiting: Any = connection.writable()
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
                # Not the caller was cancelled, but the attempt to connect, by `close`.

    def _begin_to_connect(self) -> asyncio.Task[C]:
        self._connecting = self._loop.create_task(self._connect())
        self._connecting.add_done_callback(self._on_connected)
        return self._connecting

    def _on_connected(self, connecting: asyncio.Task[C]) -> None:
        self._connecting = None
        ignore_error(connecting)  # A datagram does not wait for it.

    async def _connect(self) -> C:
        """Set `_connection` to a new connection, and return it. Raises as `_connected` does."""
        raise NotImplementedError

    async def _disconnect(self, connection: C) -> None:
        """Close a connection that is open."""
        raise NotImplementedError
