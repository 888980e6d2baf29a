"""The `Clock` port, through which Coterie reads the time.

Timers are ordinary asyncio timers, which use the event loop's clock. The simulator controls both that clock
and this port. Measure durations with `monotonic`. `time` is only for display and for stored timestamps: never
use it to decide ordering or ownership.
"""

import asyncio
from typing import Protocol


class Clock(Protocol):
    """A source of monotonic time, boot time and wall-clock time."""

    @property
    def skipped_s(self) -> float:
        """How far a test has moved `time` forward. The other two clocks stay behind, so no lease expires."""
        ...

    def monotonic(self) -> float:
        """Return seconds since an arbitrary moment. Never decreases; stops while the machine is suspended."""
        ...

    def boottime(self) -> float:
        """Return seconds since this machine booted, including time spent suspended.

        All processes on a machine read the same value, so they can agree on when a lease expires.
        """
        ...

    def time(self) -> float:
        """Return seconds since 1970-01-01 UTC. May jump back and forth."""
        ...

    async def sleep(self, seconds: float) -> None:
        """Return after `seconds` on the clock of the event loop."""
        ...

    async def wait(self, woken: asyncio.Event, seconds: float, *, due_at: float) -> None:
        """Return when `woken` is set, or after `seconds`. The calling loop next has work at `due_at`.

        A test that skips time stops at `due_at`, and sets `woken`.
        """
        ...
