"""The `Clock` port: Coterie reads all time from here.

Timers are those of asyncio, which use the clock of the event loop; a simulation controls both. Measure
durations with `monotonic`. `time` is only for people and for stored timestamps: never use it to decide about
order or ownership.
"""

from __future__ import annotations

from typing import Protocol

__all__ = ["Clock"]


class Clock(Protocol):
    def monotonic(self) -> float:
        """Return seconds since an arbitrary moment. Never goes back; stops while the machine sleeps."""
        ...

    def boottime(self) -> float:
        """Return seconds since the boot of this machine. Goes on while the machine sleeps.

        All processes of a machine read the same value, so they can agree on when a lease ends.
        """
        ...

    def time(self) -> float:
        """Return seconds since 1970-01-01 UTC. May jump back and forth."""
        ...

    async def sleep(self, seconds: float) -> None:
        """Return after `seconds` on the clock of the event loop."""
        ...
