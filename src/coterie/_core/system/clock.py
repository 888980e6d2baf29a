"""The operating system's clocks."""

import asyncio
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial

# macOS has no CLOCK_BOOTTIME. Its CLOCK_MONOTONIC, unlike `time.monotonic`, advances during suspend.
_BOOTTIME = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)
_STEADY = getattr(time, "CLOCK_UPTIME_RAW", time.CLOCK_MONOTONIC)
"""The clock behind `time.monotonic`. It runs on while a test has frozen that function, as freezegun does."""


class SystemClock:
    """A `Clock` that reads the operating system's clocks."""

    __slots__ = ("monotonic",)

    monotonic: Callable[[], float]
    skipped_s: float = 0.0

    def __init__(self) -> None:
        # Calling the function directly is faster than a method. It is looked up here, not at import, because
        # a simulated host has substituted its own by now.
        self.monotonic = partial(time.clock_gettime, _STEADY)

    def boottime(self) -> float:
        return time.clock_gettime(_BOOTTIME)

    def time(self) -> float:
        return time.time()

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    async def wait(self, woken: asyncio.Event, seconds: float, *, due_at: float) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await woken.wait()
