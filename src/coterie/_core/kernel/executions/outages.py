"""Outages: errors that say nothing about the work that met them. They are waited out, and never counted."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import TypeVar

from ...errors import DeadlineExceeded, LeaseLost, Overloaded, TimedOut, Unavailable
from ...ports.background import backoff_s
from ...ports.codec import UndecodablePayload

__all__ = ["OUTAGES", "is_cancelled", "is_outage", "is_panic", "outage_pause_s", "patiently"]

T = TypeVar("T")

OUTAGES = (DeadlineExceeded, Overloaded, Unavailable)
"""The errors that mean "no answer for now"."""


def is_outage(error: BaseException) -> bool:
    """Return whether `error` is an outage, a lost lease, a missing key, or a group of nothing else."""
    if isinstance(error, BaseExceptionGroup):
        return all(map(is_outage, error.exceptions))
    return isinstance(error, (*OUTAGES, LeaseLost, UndecodablePayload)) and not isinstance(error, TimedOut)


def is_cancelled() -> bool:
    """Return whether somebody has asked the running task to end. Otherwise `CancelledError` is a failure."""
    task = asyncio.current_task()
    return task is not None and task.cancelling() > 0


def is_panic(error: BaseException) -> bool:
    """Return whether `error` is neither an `Exception` nor a request to stop: `SystemExit`, for one."""
    return not isinstance(error, Exception | asyncio.CancelledError | GeneratorExit | KeyboardInterrupt)


def outage_pause_s(outages: int) -> float:
    """Return the longest pause after this many outages in a row."""
    return backoff_s(outages, first_s=0.025, longest_s=5.0)


async def patiently(ask: Callable[[], Awaitable[T]], random: Callable[[], float]) -> T:
    """Return what the engine answers to `ask`, however long it is away."""
    outages = 0
    while True:
        try:
            return await ask()
        except asyncio.CancelledError:  # Some clients raise it when their connection is closed.
            if is_cancelled():
                raise
        except OUTAGES:
            pass
        outages += 1
        await asyncio.sleep(min(1.0, outage_pause_s(outages)) * (0.5 + 0.5 * random()))
