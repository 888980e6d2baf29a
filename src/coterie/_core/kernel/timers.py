"""`Timers`: keys of the Store that sort by time.

A block sets a timer by writing its key, in the commit of whatever the timer is for. It fires one by deleting
the key, in the commit of what follows. So a timer is neither lost nor fired twice, whichever node dies.
"""

from __future__ import annotations

import math
from typing import NamedTuple

from ..ports.store import Entry, Store
from .clock import ClusterClock

__all__ = ["Due", "Timers", "timer_key"]


def timer_key(prefix: str, due: float, subject: str) -> str:
    """Return the key of a timer for `due`, in seconds since 1970."""
    return f"{prefix}{due:017.6f}/{subject}"


class Due(NamedTuple):
    """The earliest timers whose time has come."""

    entries: list[Entry]
    next_at: float
    """When to look again: `inf` if there are no others, and `-inf` if more may be due already."""

    @property
    def more(self) -> bool:
        """Whether more may be due already."""
        return self.next_at == -math.inf


class Timers:
    """The timers under `prefix`. They go by the cluster's clock, so one wrong clock fires none early."""

    def __init__(self, store: Store, clock: ClusterClock, prefix: str) -> None:
        self.prefix: str = prefix
        self._store = store
        self._clock = clock

    def read(self, key: str) -> tuple[float, str]:
        """Return when a timer is due, and its subject."""
        due, _, subject = key.removeprefix(self.prefix).partition("/")
        return float(due), subject

    async def due(self, limit: int, *, after: str = "", first: int = 1) -> Due:
        """Return up to `limit` timers that are due, and whose keys come after `after`.

        Most looks find few or none. So it reads only the `first` ones, unless all of those are due.
        """
        due = await self._due(min(first, limit), after)
        return await self._due(limit, after) if due.more and first < limit else due

    async def _due(self, limit: int, after: str) -> Due:
        page = await self._store.scan(self.prefix, after=after, limit=limit)
        times = [self.read(entry.key)[0] for entry in page.entries]
        now = await self._clock.now() if times else 0.0  # That may have to ask the nodes.
        for count, time in enumerate(times):
            if time > now:
                return Due(list(page.entries[:count]), time)
        return Due(list(page.entries), -math.inf if page.more else math.inf)
