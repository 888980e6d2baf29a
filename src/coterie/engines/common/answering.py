"""The answering end of a connection, on any wire: runs a handler for each call and sends what it returns."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Iterable
from contextlib import aclosing, suppress
from functools import partial
from math import inf
from typing import Any, Generic, TypeVar

from ...errors import CoterieError, DeadlineExceeded, Outcome, Overloaded, ProtocolError, Unavailable
from ...ports.usage import Usage
from ...ports.wire import Handlers
from .calls import (
    CANCELLED,
    Cancel,
    Credit,
    Datagram,
    End,
    Failed,
    Goodbye,
    Item,
    ReceivedRequest,
    Refused,
    Reply,
    brief,
    failed,
    too_large,
)
from .connection import CallConnection
from .steps import Steps
from .timers import Deadlines

__all__ = ["Answering", "CallListener", "ServedCall"]

C = TypeVar("C", bound="Answering")
_Task = asyncio.Task
_UNWIND_S = 1.0
"""How long `close` waits for cancelled handlers to clean up."""


class ServedCall:
    """A call whose handler waits for something, and the credit of its stream."""

    __slots__ = ("credit", "deadline", "refilled", "stream", "task", "unwanted")

    def __init__(self, deadline: float | None, credit: int | None = None) -> None:
        self.task: asyncio.Task[Any] | None = None
        self.deadline: float = inf if deadline is None else deadline
        self.unwanted: bool = False
        """Whether the caller has left, or knows by its own clock that the time is over."""
        self.stream: bool = credit is not None
        self.credit: int = credit or 0
        self.refilled: asyncio.Future[None] | None = None

    def cancel(self) -> None:
        if not self.unwanted and self.task is not None:
            self.unwanted = True
            self.task.cancel()


class Answering(CallConnection):
    """The end that answers."""

    peer: str
    """The caller's address, for logs."""
    identity: str = ""
    """The name in the caller's verified certificate, or empty."""
    arrived: float
    """When the message that is being taken began to arrive, in the loop's time."""
    settled: bool = True
    """Whether no call of this caller can be on its way to a listener that drains."""

    def __init__(self, listener: CallListener[Any]) -> None:
        self.listener = listener
        self.served: dict[int, ServedCall] = {}
        """The calls under way, except those that are answered without waiting."""
        self._handler = listener.handlers.request
        self._start = listener.steps.start
        self._time = self.loop.time
        self._deadlines = Deadlines(self.loop, self._sweep)
        self._max_body_bytes = self.limits.max_body_bytes

    def say_goodbye(self) -> None:
        """Tell the caller that the listener drains.

        Messages keep their order. So once the caller has answered, every call has arrived that it sent before
        it read the goodbye, and it sends no more.
        """
        self.settled = False
        self.send(Goodbye())

    def received(self, message: Any) -> None:
        if not isinstance(message, ReceivedRequest):
            self._take(message)
            return
        # This runs for each call. Attributes that are no methods are called by way of a local variable, for
        # which CPython 3.11 has a quick path.
        id_, served, time, start, handler = message.id, self.served, self._time, self._start, self._handler
        timeout_s = message.timeout_s
        deadline = None if timeout_s is None else self.arrived + timeout_s
        if (
            (served and (id_ in served or len(served) >= self.limits.max_in_flight))
            or self.listener.draining
            or (deadline is not None and deadline <= time())  # It waited behind others that came with it.
        ):
            self._refuse(message)
            return
        message.deadline, message.peer, message.identity = deadline, self.peer, self.identity
        stream: ServedCall | None = None
        answer: Any
        try:
            if message.credit is None:
                answer = start(handler(message))
                if not isinstance(answer, _Task):
                    self._reply(id_, answer)
                    return
            else:
                stream = ServedCall(deadline, min(message.credit, self.limits.credit_items))
                answer = start(self._pour(id_, self.listener.handlers.stream(message), stream))
                if not isinstance(answer, _Task):
                    return
        except Exception as error:  # noqa: BLE001 - whatever a handler raises belongs to its caller
            self.fail(id_, error)
        except asyncio.CancelledError:
            self.fail(id_, CANCELLED)
        else:
            self._expect(id_, stream or ServedCall(deadline), answer)

    def _take(self, message: Any) -> None:
        """Take anything but a new call."""
        if isinstance(message, Cancel):
            if (served := self.served.get(message.id)) is not None:
                served.cancel()
        elif isinstance(message, Credit):
            if (served := self.served.get(message.id)) is not None:
                served.credit = min(served.credit + message.items, self.limits.credit_items)
                if served.refilled is not None and not served.refilled.done():
                    served.refilled.set_result(None)
        elif isinstance(message, Datagram):
            self._take_datagram(message)
        elif isinstance(message, Goodbye) and not self.settled:
            self.settled = True
            self.listener.check_idle()
        else:
            self.received_other(message)

    def _take_datagram(self, message: Datagram) -> None:
        handler = self.listener.handlers.datagram
        if handler is not None and self.listener.handlers.takes_datagrams_of(self.identity):
            try:
                handler(message.body, self.peer)
            except Exception as error:  # noqa: BLE001 - a handler must not raise, but the peer is not to blame
                self.loop.call_exception_handler({"message": "a datagram handler raised", "exception": error})

    def _refuse(self, message: ReceivedRequest) -> None:
        """Refuse a call before a handler sees it."""
        error: CoterieError
        if message.id in self.served:
            raise ProtocolError(f"the call {message.id} is under way already")
        if self.listener.draining:
            error = Unavailable("the node is draining")
        elif len(self.served) >= self.limits.max_in_flight:
            error = Overloaded(f"this connection has {len(self.served)} calls under way, the most it may")
        else:
            error = DeadlineExceeded("its time was over before it started")
        self.send(Refused(message.id, error.code, error.message))

    def _expect(self, id_: int, served: ServedCall, task: asyncio.Task[Any]) -> None:
        """Answer a call once `task` has ended."""
        self.served[id_] = served
        served.task = task
        if served.deadline < self._deadlines.next:
            self._deadlines.watch(served.deadline)
        task.add_done_callback(partial(self._ended, id_, served))
        if not self.open:  # The handler's first step has closed the connection.
            served.cancel()

    def _ended(self, id_: int, served: ServedCall, task: asyncio.Task[Any]) -> None:
        del self.served[id_]
        error = CANCELLED if task.cancelled() else task.exception()
        if served.unwanted:
            pass  # Nobody waits for the answer.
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
        """Send what a handler has returned. Raises an error if it may not be sent."""
        size = len(body)
        if size > self._max_body_bytes:
            raise too_large(size, self._max_body_bytes, outcome=Outcome.UNKNOWN)
        if self.congested and self._overfull:
            why = f"the reply of {size} bytes was dropped: {self.unread_bytes} wait for the caller to read"
            raise Overloaded(why, outcome=Outcome.UNKNOWN)
        self.send(Reply(id_, body), size)

    @property
    def _overfull(self) -> bool:
        """Whether so much waits for the caller to read that only short notices may be added.

        No new call of a caller that does not read is taken, but those that it made before can be many.
        """
        return self.unread_bytes >= self.limits.max_unread_bytes

    def fail(self, id_: int, error: BaseException) -> None:
        """Tell the caller that a handler has raised `error`."""
        failure = failed(id_, self.listener.handlers.failure(error))
        self.send(brief(failure) if self._overfull else failure)

    def unsent(self, message: Any, error: Exception) -> None:
        if isinstance(message, Failed | Refused):
            self.send(brief(message))
        elif isinstance(message, Reply | Item):
            self.fail(message.id, error)

    async def _pour(self, id_: int, stream: AsyncGenerator[bytes, None], served: ServedCall) -> None:
        """Send the items of `stream` as the caller has credit for them."""
        async with aclosing(stream) as items:
            async for body in items:
                while served.credit <= 0 or self.congested:
                    if self.congested:  # Asked again after it, because other streams wait for the same.
                        await self.writable()
                    else:  # A peer may have sent a number below zero.
                        served.refilled = self.loop.create_future()
                        await served.refilled
                size = len(body)
                if size > self._max_body_bytes:
                    raise too_large(size, self._max_body_bytes, outcome=Outcome.UNKNOWN)
                served.credit -= 1
                self.send(Item(id_, body), size)
        self.send(End(id_))

    def _sweep(self, now: float) -> float:
        """Cancel the calls whose time is over at `now`; return the earliest deadline of the others."""
        for served in tuple(self.served.values()):
            if served.deadline <= now:
                served.deadline = inf  # Its handler may take its time to clean up.
                served.cancel()
        return min((served.deadline for served in self.served.values()), default=inf)

    def lost(self, reason: Exception) -> None:
        self.settled = True
        self._deadlines.close()
        for served in tuple(self.served.values()):
            served.cancel()
        self.listener.forget(self)


class CallListener(Generic[C]):
    """Answers at one address."""

    def __init__(self, handlers: Handlers, steps: Steps) -> None:
        self.handlers = handlers
        self.steps = steps
        self.connections: dict[C, None] = {}  # In the order in which they came, and so are they closed.
        self.draining: bool = False
        self.closed: bool = False
        self._idle = asyncio.Event()

    @property
    def pending(self) -> int:
        return sum(len(connection.served) for connection in self.connections)

    def queues(self) -> Iterable[Usage]:
        """Return how full its queues and pools are."""
        for connection in self.connections:
            yield Usage("wire", "calls", len(connection.served), connection.limits.max_in_flight)

    def forget(self, connection: C) -> None:
        """Let go of a connection that is lost."""
        self.connections.pop(connection, None)
        if self.draining:
            self.check_idle()

    def check_idle(self) -> None:
        """Let a drain end if no call is under way, or on its way."""
        if not any(connection.served or not connection.settled for connection in self.connections):
            self._idle.set()

    async def drain(self, timeout_s: float) -> int:
        if not self.draining:
            self.draining = True
            for connection in self.connections:
                connection.say_goodbye()
        self._idle.clear()
        self.check_idle()
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await self._idle.wait()
        return self.pending

    async def close_connections(self) -> None:
        """Close all connections and cancel their handlers; give those a moment to clean up."""
        served = [each for connection in self.connections for each in connection.served.values()]
        for connection in tuple(self.connections):
            connection.close(Unavailable("the listener was closed", outcome=Outcome.UNKNOWN))
        for each in served:
            each.cancel()
        me = asyncio.current_task()
        tasks = [each.task for each in served if each.task is not None and each.task is not me]
        if tasks:
            await asyncio.wait(tasks, timeout=_UNWIND_S)
