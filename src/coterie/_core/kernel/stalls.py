"""`StallBlock`: tells code that holds the GIL from a node that was paused or has died.

To other nodes they look alike, so work that stalls its node would move on and stall the next. But a thread
that waits for the GIL wakes every few milliseconds, and the system counts that. A paused process does not.
"""

from __future__ import annotations

import asyncio
import logging
import resource
from collections import deque
from collections.abc import Callable, Generator
from contextlib import contextmanager
from functools import partial

from ..errors import CoterieError
from .node_requests import NodeRequest
from .runtime import Block, Runtime

__all__ = ["StallBlock", "ask_unless_silent"]

_log = logging.getLogger("coterie.executions")

_HAS_STALLED = NodeRequest[str, bool]("has stalled")
_ANSWER_S = 1.0
_PATIENCE_S = 60.0
"""How long work waits for the answer of a node that is silent."""
_WAKES_PER_S = 40
"""A thread that waits for the GIL wakes about 200 times a second."""


async def ask_unless_silent(
    runtime: Runtime, question: NodeRequest[str, bool], address: str, body: str
) -> bool | None:
    """Return the answer of the node at an address: False if that has ended, and None if it is silent."""
    time = runtime.ports.clock.monotonic
    began = time()
    try:
        return await question.ask_at(runtime.ports.wire, address, body, timeout_s=_ANSWER_S)
    except CoterieError:
        return None if time() - began > _ANSWER_S / 2 else False


class _Watch:
    """Calls `on_stall` if the GIL is held for longer than `longest_s`, until its `end`."""

    def __init__(self, longest_s: float, on_stall: Callable[[], None]) -> None:
        self._loop = asyncio.get_running_loop()
        self._longest_s = longest_s
        self._on_stall = on_stall
        self._last = self._loop.time(), _wakes()
        self._timer = self._loop.call_later(longest_s / 4, self._tick)

    def _tick(self) -> None:
        self._look()
        self._timer = self._loop.call_later(self._longest_s / 4, self._tick)

    def _look(self) -> None:
        (since, before), self._last = self._last, (self._loop.time(), _wakes())
        took_s, wakes = self._last[0] - since, self._last[1] - before
        if took_s > self._longest_s and wakes > _WAKES_PER_S * took_s:
            self._on_stall()
            _log.error("code has held the GIL for %.0f s. Move it into a task with process=True", took_s)

    def end(self) -> None:
        """Look for the last time."""
        self._timer.cancel()
        self._look()


def _wakes() -> int:
    return resource.getrusage(resource.RUSAGE_SELF).ru_nvcsw


class StallBlock(Block):
    """The supervisor's `Witness`."""

    name = "stalls"

    def __init__(self, runtime: Runtime) -> None:
        super().__init__(runtime)
        self._stalled: deque[str] = deque(maxlen=1000)
        """The executions during whose last attempt here the GIL was held for too long."""

    async def open(self) -> None:
        self.runtime.supervisor.witness = self
        _HAS_STALLED.answer(self.runtime, self._stalled.__contains__)

    @property
    def address(self) -> str:
        """See `Witness`."""
        return self.runtime.address

    @contextmanager
    def watching(self, execution: str) -> Generator[None, None, None]:
        """See `Witness`."""
        while execution in self._stalled:
            self._stalled.remove(execution)
        watch = _Watch(self.runtime.lease_s, partial(self._stalled.append, execution))
        try:
            yield
        finally:
            watch.end()

    async def has_stalled(self, address: str, execution: str) -> bool:
        """See `Witness`."""
        if address == self.address:
            return execution in self._stalled
        time = self.runtime.ports.clock.monotonic
        until, answer = time() + _PATIENCE_S, None
        while answer is None and time() < until:
            answer = await ask_unless_silent(self.runtime, _HAS_STALLED, address, execution)
        return bool(answer)
