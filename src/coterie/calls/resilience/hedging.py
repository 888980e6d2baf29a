"""Hedging: a second attempt of a call that takes longer than usual (Dean and Barroso, "The Tail at Scale",
2013)."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any, TypeVar

from ...ports.background import cancel_and_wait
from .latency import Quantiles
from .policy import Hedge

__all__ = ["HedgeDelay", "first_done", "race"]

T = TypeVar("T")

_DELAY_VALID_S = 0.1
"""How long the computed delay is used."""


class HedgeDelay:
    """Learns from the latency of calls after what delay a second attempt begins."""

    __slots__ = ("_delay_s", "_hedge", "_latency", "_valid_until")

    def __init__(self, hedge: Hedge) -> None:
        self._hedge = hedge
        self._latency = Quantiles()
        self._delay_s = 0.0
        self._valid_until = 0.0

    def add(self, now: float, took_s: float) -> None:
        """Note a call that was answered at `now` after `took_s`."""
        self._latency.add(now, took_s)

    def after_s(self, now: float) -> float | None:
        """Return the delay, or None after too few calls to know one."""
        hedge, latency = self._hedge, self._latency
        if latency.count < hedge.min_calls:
            return None
        if now >= self._valid_until:
            self._delay_s = max(latency.at(hedge.quantile) or 0.0, hedge.least_s)
            self._valid_until = now + _DELAY_VALID_S
        return self._delay_s


async def race(
    first: Coroutine[Any, Any, T],
    second: Callable[[], Coroutine[Any, Any, T] | None],
    after_s: float,
    *,
    is_answer: Callable[[BaseException | None], bool],
) -> T:
    """Run `first`, and after `after_s` also what `second` returns; return or raise the first answer.

    `is_answer` is called with the error of an attempt, or None if it has returned. The attempt that is left
    is cancelled. If neither gives an answer, the error of the last one is raised.
    """
    running = [asyncio.ensure_future(first)]
    try:
        done, _ = await asyncio.wait(running, timeout=after_s)
        if not done and (other := second()) is not None:
            running.append(asyncio.ensure_future(other))
        while True:
            ended, running = await first_done(running)
            answers = [task for task in ended if is_answer(_error(task))]
            if answers or not running:
                return (answers or ended)[0].result()
    finally:
        await cancel_and_wait(running)


async def first_done(tasks: list[asyncio.Task[T]]) -> tuple[list[asyncio.Task[T]], list[asyncio.Task[T]]]:
    """Wait until one of `tasks` has ended; return those that have ended, and those that are running.

    Both lists keep the order of `tasks`. The sets of `asyncio.wait` do not, so a simulation could not repeat
    it.
    """
    await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    return [task for task in tasks if task.done()], [task for task in tasks if not task.done()]


def _error(task: asyncio.Task[Any]) -> BaseException | None:
    return asyncio.CancelledError() if task.cancelled() else task.exception()
