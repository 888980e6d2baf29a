"""`StallBlock`: tells code that holds the GIL from a node that was paused or has died.

To other nodes they look alike, so work that stalls its node would move on and stall the next. But a thread
that waits for the GIL wakes every few milliseconds, and the system counts that. A paused process does not.
"""

from __future__ import annotations

import asyncio
import logging
import resource
from collections import deque
from collections.abc import Generator
from contextlib import contextmanager

from ..errors import CoterieError
from .questions import Question
from .runtime import Block, Runtime

__all__ = ["StallBlock", "ask_unless_silent"]

_log = logging.getLogger("coterie.executions")

_HAS_STALLED = Question[str, bool]("has stalled")
_ANSWER_S = 1.0
_PATIENCE_S = 60.0
"""How long work waits for the answer of a node that is silent."""
_WAKES_PER_S = 40
"""A thread that waits for the GIL wakes about 200 times a second."""


async def ask_unless_silent(
    runtime: Runtime, question: Question[str, bool], address: str, body: str
) -> bool | None:
    """Return the answer of the node at an address: False if that has ended, and None if it is silent."""
    time = runtime.ports.clock.monotonic
    began = time()
    try:
        return await question.ask_at(runtime.ports.wire, address, body, timeout_s=_ANSWER_S)
    except CoterieError:
        return None if time() - began > _ANSWER_S / 2 else False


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
        loop, lease_s = asyncio.get_running_loop(), self.runtime.lease_s

        def look(since: float, wakes: int) -> None:
            nonlocal timer, last
            timer.cancel()
            last = loop.time(), resource.getrusage(resource.RUSAGE_SELF).ru_nvcsw
            if (took_s := last[0] - since) > lease_s and last[1] - wakes > _WAKES_PER_S * took_s:
                self._stalled.append(execution)
                _log.error("code has held the GIL for %.0f s. Move it into a task with process=True", took_s)
            timer = loop.call_later(lease_s / 4, look, *last)

        while execution in self._stalled:
            self._stalled.remove(execution)
        last = loop.time(), resource.getrusage(resource.RUSAGE_SELF).ru_nvcsw
        timer = loop.call_later(lease_s / 4, look, *last)
        try:
            yield
        finally:
            look(*last)
            timer.cancel()

    async def has_stalled(self, address: str, execution: str) -> bool:
        """See `Witness`."""
        if address == self.address:
            return execution in self._stalled
        time = self.runtime.ports.clock.monotonic
        until, answer = time() + _PATIENCE_S, None
        while answer is None and time() < until:
            answer = await ask_unless_silent(self.runtime, _HAS_STALLED, address, execution)
        return bool(answer)
