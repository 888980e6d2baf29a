"""The operating system's clocks."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable

__all__ = ["SystemClock"]

# macOS has no CLOCK_BOOTTIME; its CLOCK_MONOTONIC, unlike `time.monotonic`, continues while it sleeps.
_BOOTTIME = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)


class SystemClock:
    """`Clock` on the clocks of the operating system."""

    __slots__ = ("monotonic",)

    monotonic: Callable[[], float]

    def __init__(self) -> None:
        # The function itself is quicker than a method. Simulated hosts have one of their own at this point.
        self.monotonic = time.monotonic

    def boottime(self) -> float:
        return time.clock_gettime(_BOOTTIME)

    def time(self) -> float:
        return time.time()

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)
