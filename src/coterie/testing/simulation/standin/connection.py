"""A host's connection to the simulated engine, whose calls can be delayed, be lost or time out."""

import asyncio
import contextvars
from collections import deque
from collections.abc import Callable, Coroutine
from typing import Any

from coterie._core.concurrency.background import backoff_s
from coterie.errors import Outcome, Unavailable

from ..loop.scope import SCOPE
from ..network.links import RTO_S
from ..network.loop import SimulationLoop
from ..network.stack import Stack
from .server import StandInServer

_REQUEST_BYTES = 200
_MAX_RETRY_S = 1.0
_MAX_DELAY_S = 20.0
"""Caps a message's delay. TCP's backoff can last minutes, but a real client would reconnect sooner."""


class OneWayChannel:
    """Carries messages one way between two hosts, in order and without loss, as TCP does.

    A message that meets a cut link is sent again until it arrives or is no longer `wanted`. Later ones wait.
    """

    def __init__(self, loop: SimulationLoop, source: Stack, target: Stack) -> None:
        self._loop = loop
        self._link = loop.fabric.link(source, target)
        self._target = target
        self._last_arrival_s = 0.0
        self._held = deque[tuple[Callable[[], object], Callable[[], bool]]]()

    def send(self, deliver: Callable[[], object], wanted: Callable[[], bool]) -> None:
        """Send a message. `deliver` is called on arrival, outside any host, if `wanted()` is still true."""
        now = self._loop.time()
        arrival = min(self._link.segment(now, _REQUEST_BYTES), now + _MAX_DELAY_S)
        arrival = self._last_arrival_s = max(arrival, self._last_arrival_s)
        self._loop.call_in_world(arrival, self._arrive, deliver, wanted)

    def _arrive(self, deliver: Callable[[], object], wanted: Callable[[], bool]) -> None:
        self._held.append((deliver, wanted))
        if len(self._held) == 1:
            self._release(retries=0)

    def _release(self, retries: int) -> None:
        while self._held:
            deliver, wanted = self._held[0]
            if wanted() and (self._link.cut or not self._target.up):
                retry_s = backoff_s(retries, first_s=RTO_S, longest_s=_MAX_RETRY_S)
                self._loop.call_in_world(self._loop.time() + retry_s, self._release, retries + 1)
                return
            self._held.popleft()
            if wanted():
                deliver()


class EngineConnection:
    """Sends one client's calls to the simulated engine. A call that times out raises `Unavailable`."""

    def __init__(self, server: StandInServer, source: Stack) -> None:
        self.server = server
        self._closed = False
        self._loop = server.world.loop
        self.requests: OneWayChannel = OneWayChannel(self._loop, source, server.host.stack)
        self.answers: OneWayChannel = OneWayChannel(self._loop, server.host.stack, source)
        self._pending: dict[asyncio.Future[Any], None] = {}

    async def call[T](self, work: Callable[[], Coroutine[Any, Any, T]], *, writes: bool = False) -> T:
        """Run `work` at the engine and return what it returns.

        Raises what `work` raises, and `Unavailable`, with an unknown outcome if `writes`.
        """
        if self._closed:
            raise Unavailable("the engine's client is closed", outcome=Outcome.NOT_APPLIED)
        future: asyncio.Future[T] = self._loop.create_future()
        self._pending[future] = None
        attempt = _Attempt(self, work, future, writes)
        attempt.send()
        timer = self._loop.call_later(self.server.timeout_s, attempt.give_up)
        try:
            return await future
        finally:
            timer.cancel()
            self._pending.pop(future, None)

    def close(self) -> None:
        """Fail all pending calls with `Unavailable`. Idempotent."""
        self._closed = True
        for future in self._pending:
            if not future.done():
                future.set_exception(Unavailable("the engine's client is closed", outcome=Outcome.UNKNOWN))


class _Attempt:
    """One call to the engine. With `Weakness.REPEATED_WRITES`, a write is resent if its response is lost."""

    __slots__ = ("_connection", "_future", "_work", "_writes")

    def __init__(
        self,
        connection: EngineConnection,
        work: Callable[[], Coroutine[Any, Any, object]],
        future: asyncio.Future[Any],
        writes: bool,
    ) -> None:
        self._connection = connection
        self._work = work
        self._future = future
        self._writes = writes

    def send(self) -> None:
        self._connection.requests.send(self._arrive, self._wanted)

    def _wanted(self) -> bool:
        return not self._future.done()

    def give_up(self) -> None:
        if not self._future.done():
            outcome = Outcome.UNKNOWN if self._writes else Outcome.NOT_APPLIED
            name = self._connection.server.name
            self._future.set_exception(Unavailable(f"the engine {name!r} did not respond", outcome=outcome))

    def _arrive(self) -> None:
        """Start serving a request that has reached the engine, or wait while it is down or leaderless."""
        server = self._connection.server
        process = server.process
        loop = server.world.loop
        wait_s = server.leaderless_s
        if process is None or not process.alive or wait_s > 0:
            loop.call_in_world(loop.time() + max(0.1, wait_s), self._retry)
            return
        context = contextvars.Context()
        context.run(SCOPE.set, process.scope)
        with loop.within(process.scope):
            loop.create_task(self._serve(), context=context)

    def _retry(self) -> None:
        if self._wanted():
            self._arrive()

    async def _serve(self) -> None:
        """Run the work in the engine's process, and send the answer."""
        server = self._connection.server
        terms = server.terms
        result: object = None
        failure: Exception | None = None
        try:
            result = await self._work()
        except Exception as error:  # noqa: BLE001 - it is the caller's
            failure = error
        if server.terms != terms or (self._writes and server.loses_answer()):
            if server.repeats and self._writes and failure is None:
                self._connection.answers.send(self.send, self._wanted)  # The client sends the write again.
            return

        def answer() -> None:
            if self._future.done():
                return
            if failure is None:
                self._future.set_result(result)
            else:
                self._future.set_exception(failure)

        self._connection.answers.send(answer, self._wanted)
