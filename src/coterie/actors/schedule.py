"""An in-memory index of the times at which the reminders of one partition are due."""

import asyncio
import math
from collections.abc import Iterable

MAX_IN_MEMORY = 8192
"""How many reminders of a partition are kept in memory. A scan finds the later ones when their time comes."""


class ReminderSchedule:
    """The due times of a partition's earliest reminders, by the reminders' keys in the Store."""

    def __init__(self) -> None:
        self.horizon: float = -math.inf
        """Every reminder that is due before this time is in memory. Later ones may need a scan."""
        self.changed: asyncio.Event = asyncio.Event()
        """Set when a reminder becomes due before the time that `next_after` last returned."""
        self._due_times: dict[str, float] = {}
        self._wake_at = math.inf

    def __len__(self) -> int:
        return len(self._due_times)

    def add(self, key: str, due: float) -> None:
        """Schedule the reminder `key` for the time `due`, unless it is already scheduled earlier."""
        if due >= self._due_times.get(key, self.horizon):
            return
        self._due_times[key] = due
        if len(self._due_times) > MAX_IN_MEMORY:
            ordered = sorted(self._due_times.items(), key=lambda item: item[1])
            self._due_times = dict(ordered[: MAX_IN_MEMORY // 2])
            self.horizon = min(self.horizon, ordered[MAX_IN_MEMORY // 2][1])
        if due < self._wake_at:
            self.changed.set()

    def postpone(self, key: str, due: float) -> None:
        """Schedule the reminder `key` for the time `due`, even if it was scheduled earlier."""
        self._due_times.pop(key, None)
        self.add(key, due)

    def begin_scan(self) -> None:
        """Accept reminders of any due time again, because a scan of the Store is about to `add` them all."""
        self.horizon = math.inf

    def take_due(self, now: float, *, limit: int, running: Iterable[str]) -> list[str]:
        """Remove and return the keys of up to `limit` reminders that are due, at most one of each actor.

        Skips the actors of the keys in `running`: their reminders would only wait, and hold up other actors.
        """
        busy = set(map(_actor_of, running))
        keys: list[str] = []
        for key, due in self._due_times.items():
            if len(keys) < limit and due <= now:
                actor = _actor_of(key)
                if actor not in busy:
                    busy.add(actor)
                    keys.append(key)
        for key in keys:
            del self._due_times[key]
        return keys

    def needs_scan(self, now: float) -> bool:
        """Return whether reminders may be due that are not in memory, and there is room for them."""
        return self.horizon <= now and len(self._due_times) <= MAX_IN_MEMORY // 4

    def next_after(self, now: float) -> float:
        """Return when the next reminder is due, or the next scan."""
        later = (due for due in (*self._due_times.values(), self.horizon) if due > now)
        self._wake_at = min(later, default=math.inf)
        return self._wake_at


def _actor_of(key: str) -> str:
    return key.rpartition("/")[0]
