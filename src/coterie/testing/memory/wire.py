"""The reference implementation of the `Wire` port: calls between the nodes of one process."""

import asyncio
import contextvars
from collections.abc import AsyncGenerator
from contextlib import aclosing, suppress

from coterie._core.concurrency.background import wait_at_most
from coterie._core.engines.common.calls import ReceivedRequest, too_large
from coterie._core.engines.memory.guarantees import WIRE
from coterie._core.errors import DeadlineExceeded, InvalidConfiguration, Outcome, Unavailable
from coterie._core.ports.context import Metadata
from coterie._core.ports.wire import Failure, Handlers, WireGuarantees

from .calls import MemoryCall

_UNWIND_S = 1.0
"""How long `close` waits for cancelled handlers to clean up."""


class MemoryListener:
    """`Listener` at one address of a memory network."""

    def __init__(self, wire: MemoryWire, address: str, handlers: Handlers) -> None:
        self.node: str = wire.node
        self._wire = wire
        self._handlers = handlers
        # Handlers run in the context of the listener, because over a real wire they cannot see the caller's.
        self._context = contextvars.copy_context()
        self._calls: dict[MemoryCall, None] = {}
        self._idle = asyncio.Event()
        self._idle.set()
        self._refuses = ""
        self.closed: asyncio.Event = asyncio.Event()
        self.address: str = wire.bind(address, self)

    @property
    def pending(self) -> int:
        return len(self._calls)

    def answer(self, call: MemoryCall, request: ReceivedRequest, *, stream: bool) -> None:
        """Start the handler of `request`. Raises `Unavailable` if the listener drains or is closed."""
        if self._refuses:
            raise Unavailable(f"{self.address} {self._refuses}", outcome=Outcome.NOT_APPLIED)
        self._calls[call] = None
        self._idle.clear()
        run = self._run_stream(call, request) if stream else self._run_request(call, request)
        call.task = asyncio.get_running_loop().create_task(run, context=self._context.copy())
        call.task.add_done_callback(lambda task: self._on_done(call, task))

    def deliver(self, body: bytes, peer: str) -> None:
        """Pass a datagram to its handler, if there is one."""
        if self._handlers.datagram is not None and not self._refuses:
            self._context.copy().run(self._handlers.datagram, body, peer)

    async def drain(self, timeout_s: float) -> int:
        self._refuses = self._refuses or "is shutting down"
        await wait_at_most(self._idle, timeout_s)
        return len(self._calls)

    def abort(self, why: str) -> None:
        """End all calls at once, and accept no more."""
        self._refuses = "is closed"
        self.closed.set()
        self._wire.release(self)
        for call in tuple(self._calls):
            call.lose(why)

    async def close(self) -> None:
        self.abort(f"{self.address} was closed")
        me = asyncio.current_task()
        unwinding = [call.task for call in self._calls if call.task is not None and call.task is not me]
        if unwinding:
            await asyncio.wait(unwinding, timeout=_UNWIND_S)

    async def _run_request(self, call: MemoryCall, request: ReceivedRequest) -> None:
        if self._start(call, request):
            await call.send(_bounded_reply(await self._handlers.request(request)))

    async def _run_stream(self, call: MemoryCall, request: ReceivedRequest) -> None:
        if self._start(call, request):
            async with aclosing(self._handlers.stream(request)) as items:
                async for item in items:
                    await call.send(_bounded_reply(item))

    def _start(self, call: MemoryCall, request: ReceivedRequest) -> bool:
        if request.deadline is not None and asyncio.get_running_loop().time() >= request.deadline:
            call.expire()
            return False
        call.started = True
        return True

    def _on_done(self, call: MemoryCall, task: asyncio.Task[None]) -> None:
        del self._calls[call]
        if not self._calls:
            self._idle.set()
        if task.cancelled():
            call.lose(f"the handler at {self.address} was cancelled")
            return
        error = task.exception()
        call.end(None if error is None else _copied(self._handlers.failure(error)))


class MemoryChannel:
    """`Channel` towards one address of a memory network."""

    def __init__(self, wire: MemoryWire, address: str) -> None:
        self._wire = wire
        self.address: str = address
        self._calls: dict[MemoryCall, None] = {}
        self._closed = False
        self._waits: dict[asyncio.Timeout, str] = {}
        """For each pending `wait_lost`, the timeout that can interrupt it, and the node that it watches."""

    @property
    def pending(self) -> int:
        return len(self._calls)

    async def request(
        self, target: str, body: bytes, *, timeout_s: float, metadata: Metadata | None = None
    ) -> bytes:
        async with aclosing(self._call(target, body, timeout_s, metadata, stream=False)) as replies:
            return await anext(replies)

    def stream(
        self, target: str, body: bytes, *, timeout_s: float | None, metadata: Metadata | None = None
    ) -> AsyncGenerator[bytes]:
        return self._call(target, body, timeout_s, metadata, stream=True)

    def datagram(self, body: bytes) -> None:
        if not self._closed and len(body) <= WIRE.max_body_bytes:
            asyncio.get_running_loop().call_soon(self._deliver, bytes(body))

    async def wait_lost(self) -> None:
        with suppress(Unavailable, TimeoutError):
            listener = self._wire.reach(self.address)
            async with asyncio.timeout(None) as wait:
                self._waits[wait] = listener.node
                try:
                    await listener.closed.wait()
                finally:
                    del self._waits[wait]

    async def close(self) -> None:
        self.abort("the channel was closed")

    def abort(self, why: str) -> None:
        """End all calls at once, and make no more."""
        self._closed = True
        self._wire.forget(self)
        self.lose_calls(None, why)

    def lose_calls(self, node: str | None, why: str) -> None:
        """End the calls to `node`, or all if it is None, because the connection is lost."""
        for call in tuple(self._calls):
            if node is None or call.callee == node:
                call.lose(why)
        for wait, watched in self._waits.items():
            if watched == node and not wait.expired():
                wait.reschedule(0)

    async def _call(
        self, target: str, body: bytes, timeout_s: float | None, metadata: Metadata | None, *, stream: bool
    ) -> AsyncGenerator[bytes]:
        loop = asyncio.get_running_loop()
        deadline = None if timeout_s is None else loop.time() + timeout_s
        call = self._begin(
            ReceivedRequest(0, target, timeout_s, bytes(body), metadata, None, deadline, self._wire.address),
            stream=stream,
        )
        timer = None if deadline is None else loop.call_at(deadline, call.expire)
        try:
            while (item := await call.receive()) is not None:
                yield item
        finally:
            if timer is not None:
                timer.cancel()
            del self._calls[call]
            call.cancel()

    def _begin(self, request: ReceivedRequest, *, stream: bool) -> MemoryCall:
        if self._closed:
            raise Unavailable(f"the channel to {self.address} is closed", outcome=Outcome.NOT_APPLIED)
        if len(request.body) > WIRE.max_body_bytes:
            raise too_large(len(request.body), WIRE.max_body_bytes)
        if request.deadline is not None and asyncio.get_running_loop().time() >= request.deadline:
            raise DeadlineExceeded(
                "the deadline passed before the call was sent", outcome=Outcome.NOT_APPLIED
            )
        listener = self._wire.reach(self.address)
        call = MemoryCall(listener.node)
        listener.answer(call, request, stream=stream)
        self._calls[call] = None
        return call

    def _deliver(self, body: bytes) -> None:
        try:
            listener = self._wire.reach(self.address)
        except Unavailable:
            return  # Datagrams may be lost.
        listener.deliver(body, self._wire.address)


class Switchboard:
    """Knows who listens at which address, and which links between nodes are cut."""

    def __init__(self) -> None:
        self._listeners: dict[str, MemoryListener] = {}
        self._cuts: set[frozenset[str]] = set()
        self._last_free = 0

    def _bind(self, address: str, listener: MemoryListener) -> str:
        """Register `listener` at `address`, and return the address. `memory:0` picks a free one."""
        scheme, colon, name = address.partition(":")
        if scheme != "memory" or not colon:
            raise InvalidConfiguration(
                f"invalid in-memory address {address!r}", hint="write memory:name, or memory:0 for any"
            )
        if name in {"", "0"}:
            address = self._free_address()
        if address in self._listeners:
            raise InvalidConfiguration(f"{address!r} is in use", hint="memory:0 takes any free address")
        self._listeners[address] = listener
        return address

    def _free_address(self) -> str:
        while True:
            self._last_free += 1
            address = f"memory:{self._last_free}"
            if address not in self._listeners:
                return address

    def _release(self, address: str) -> None:
        self._listeners.pop(address, None)

    def is_cut(self, a: str, b: str) -> bool:
        """Return whether the link between two nodes is broken."""
        return frozenset((a, b)) in self._cuts

    def _reach(self, node: str, address: str) -> MemoryListener:
        """Return the listener at `address`. Raises `Unavailable` if `node` cannot reach it."""
        listener = self._listeners.get(address)
        if listener is None:
            raise Unavailable(f"no node is listening at {address}", outcome=Outcome.NOT_APPLIED)
        if self.is_cut(node, listener.node):
            raise Unavailable(
                f"the link between {node} and {listener.node} is cut", outcome=Outcome.NOT_APPLIED
            )
        return listener


class MemoryWire:
    """`Wire` of one node. Made by `MemoryNetwork._wire`."""

    def __init__(self, network: Switchboard, node: str) -> None:
        self.node = node
        self._network = network
        self._listeners: dict[str, MemoryListener] = {}  # by address
        self._channels: dict[MemoryChannel, None] = {}
        self.closed: bool = False

    @property
    def guarantees(self) -> WireGuarantees:
        return WIRE

    @property
    def address(self) -> str:
        """The address that peers see: where this node listens, or else its name."""
        return next(iter(self._listeners), f"memory:{self.node}")

    async def listen(self, address: str, handlers: Handlers) -> MemoryListener:
        if self.closed:
            raise Unavailable("this node's peer connections are closed", outcome=Outcome.NOT_APPLIED)
        return MemoryListener(self, address, handlers)

    def connect(self, address: str) -> MemoryChannel:
        channel = MemoryChannel(self, address)
        if self.closed:
            channel.abort("this node's peer connections are closed")
        else:
            self._channels[channel] = None
        return channel

    async def close(self) -> None:
        listeners = tuple(self._listeners.values())
        self.abort("the peer connection was closed")
        for listener in listeners:
            await listener.close()

    def abort(self, why: str) -> None:
        """End all calls from and to this node at once."""
        self.closed = True
        for channel in tuple(self._channels):
            channel.abort(why)
        for listener in tuple(self._listeners.values()):
            listener.abort(why)

    def reach(self, address: str) -> MemoryListener:
        """Return the listener at `address`; raise `Unavailable` if it cannot be reached."""
        return self._network._reach(self.node, address)

    def lose_calls(self, node: str, why: str) -> None:
        """End the calls to `node`, because the connection is lost."""
        for channel in self._channels:
            channel.lose_calls(node, why)

    def bind(self, address: str, listener: MemoryListener) -> str:
        """Register `listener` at `address`, and return the address. `memory:0` picks a free one."""
        address = self._network._bind(address, listener)
        self._listeners[address] = listener
        return address

    def release(self, listener: MemoryListener) -> None:
        """Forget a closed listener, and free its address."""
        if self._listeners.pop(listener.address, None) is not None:
            self._network._release(listener.address)

    def forget(self, channel: MemoryChannel) -> None:
        """Forget a closed channel."""
        self._channels.pop(channel, None)


def _bounded_reply(body: bytes) -> bytes:
    if len(body) > WIRE.max_body_bytes:
        raise Failure("too_large", too_large(len(body), WIRE.max_body_bytes).message)
    return bytes(body)


def _copied(failure: Failure) -> Failure:
    # As over a real wire, the caller gets a copy, whose traceback has no frames of the handler.
    return Failure(
        failure.code,
        failure.message,
        hint=failure.hint,
        outcome=failure.outcome,
        detail=failure.detail,
        traceback=failure.traceback,
        refused=failure.refused,
    )
