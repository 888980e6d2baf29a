"""Durable timers, stored as keys that sort by due time.

A block sets a timer by writing its key, in the same commit as the change that needs the timer. The block
fires the timer by deleting the key, in the same commit as the timer's effect. So a timer is never lost or
fired twice, no matter which node dies.
"""

import math
from typing import NamedTuple

from ..ports.store import Entry, Store
from .clock import ClusterClock


def timer_key(prefix: str, due: float, subject: str) -> str:
    """Return the key of a timer that fires at `due`, in Unix time."""
    return f"{prefix}{due:017.6f}/{subject}"


class Due(NamedTuple):
    """The earliest timers that are due."""

    entries: list[Entry]
    next_at: float
    """When to poll again: `inf` if there are no other timers, and `-inf` if more may already be due."""

    @property
    def more(self) -> bool:
        """Whether more timers may already be due."""
        return self.next_at == -math.inf


class Timers:
    """The timers under `prefix`. They use the cluster clock, so one wrong clock cannot fire them early."""

    def __init__(self, store: Store, clock: ClusterClock, prefix: str) -> None:
        self.prefix: str = prefix
        self._store = store
        self._clock = clock

    def read(self, key: str) -> tuple[float, str]:
        """Return when a timer is due, and its subject."""
        due, _, subject = key.removeprefix(self.prefix).partition("/")
        return float(due), subject

    async def due(self, limit: int, *, after: str = "", first: int = 1) -> Due:
        """Return up to `limit` timers that are due and whose keys sort after `after`.

        Most polls find few due timers or none. So this reads only `first` timers, and reads more only if all
        of those are due.
        """
        due = await self._due(min(first, limit), after)
        return await self._due(limit, after) if due.more and first < limit else due

    async def _due(self, limit: int, after: str) -> Due:
        page = await self._store.scan(self.prefix, after=after, limit=limit)
        times = [self.read(entry.key)[0] for entry in page.entries]
        # Skipped if possible, since it may query other nodes.
        now = await self._clock.now() if times else 0.0
        for count, time in enumerate(times):
            if time > now:
                return Due(list(page.entries[:count]), time)
        return Due(list(page.entries), -math.inf if page.more else math.inf)
