"""Distinguishes a node stalled by code that holds the GIL from a node that was paused or has died.

These cases look the same to other nodes, so work that stalls its node would move to the next node and stall
that one too. But a thread that waits for the GIL wakes up every few milliseconds, and the operating system
counts these context switches. A paused process has none.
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
"""How long work waits for a response from an unresponsive node."""
_WAKES_PER_S = 40
"""The wake-up rate that indicates a held GIL. A thread waiting for the GIL wakes about 200 times a second."""


async def ask_unless_silent(
    runtime: Runtime, question: NodeRequest[str, bool], address: str, body: str
) -> bool | None:
    """Return the response of the node at `address`: False if the node is gone, None if it is unresponsive."""
    time = runtime.ports.clock.monotonic
    began = time()
    try:
        return await question.ask_at(runtime.ports.wire, address, body, timeout_s=_ANSWER_S)
    except CoterieError:
        return None if time() - began > _ANSWER_S / 2 else False


class _GilMonitor:
    """Calls `on_stall` whenever the GIL is held for longer than `longest_s`, until `end` is called."""

    def __init__(self, longest_s: float, on_stall: Callable[[], None]) -> None:
        self._loop = asyncio.get_running_loop()
        self._longest_s = longest_s
        self._on_stall = on_stall
        self._last = self._loop.time(), _context_switches()
        self._timer = self._loop.call_later(longest_s / 4, self._tick)

    def _tick(self) -> None:
        self._check()
        self._timer = self._loop.call_later(self._longest_s / 4, self._tick)

    def _check(self) -> None:
        (since, before), self._last = self._last, (self._loop.time(), _context_switches())
        took_s, wakes = self._last[0] - since, self._last[1] - before
        if took_s > self._longest_s and wakes > _WAKES_PER_S * took_s:
            self._on_stall()
            _log.error("code has held the GIL for %.0f s. Move it into a task with process=True", took_s)

    def end(self) -> None:
        """Stop watching, after one last check."""
        self._timer.cancel()
        self._check()


def _context_switches() -> int:
    return resource.getrusage(resource.RUSAGE_SELF).ru_nvcsw


class StallBlock(Block):
    """Implements `StallWatcher` for the node's supervisor."""

    name = "stalls"

    def __init__(self, runtime: Runtime) -> None:
        super().__init__(runtime)
        self._stalled: deque[str] = deque(maxlen=1000)
        """The executions that held the GIL for too long during their last attempt on this node."""

    async def open(self) -> None:
        self.runtime.supervisor.witness = self
        _HAS_STALLED.answer(self.runtime, self._stalled.__contains__)

    @property
    def address(self) -> str:
        """See `StallWatcher.address`."""
        return self.runtime.address

    @contextmanager
    def watching(self, execution: str) -> Generator[None, None, None]:
        """See `StallWatcher.watching`."""
        while execution in self._stalled:
            self._stalled.remove(execution)
        watch = _GilMonitor(self.runtime.lease_s, partial(self._stalled.append, execution))
        try:
            yield
        finally:
            watch.end()

    async def has_stalled(self, address: str, execution: str) -> bool:
        """See `StallWatcher.has_stalled`."""
        if address == self.address:
            return execution in self._stalled
        time = self.runtime.ports.clock.monotonic
        until, answer = time() + _PATIENCE_S, None
        while answer is None and time() < until:
            answer = await ask_unless_silent(self.runtime, _HAS_STALLED, address, execution)
        return bool(answer)
