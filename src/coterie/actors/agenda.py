"""`Agenda`: when to look at the reminders of one partition."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Iterable

__all__ = ["MAX_EXPECTED", "Agenda"]

MAX_EXPECTED = 8192
"""How many reminders of a partition are kept in memory. A scan finds the later ones when their time comes."""


class Agenda:
    """The earliest reminders of a partition, by their keys in the Store."""

    def __init__(self) -> None:
        self.horizon: float = -math.inf
        """All reminders that are due before this time are known."""
        self.changed: asyncio.Event = asyncio.Event()
        """Set when a reminder becomes due before the time that `next_after` last returned."""
        self._expected: dict[str, float] = {}
        self._wake_at = math.inf

    def __len__(self) -> int:
        return len(self._expected)

    def expect(self, key: str, due: float) -> None:
        """Look at the entry `key` no later than `due`."""
        if due >= self._expected.get(key, self.horizon):
            return
        self._expected[key] = due
        if len(self._expected) > MAX_EXPECTED:
            ordered = sorted(self._expected.items(), key=lambda item: item[1])
            self._expected = dict(ordered[: MAX_EXPECTED // 2])
            self.horizon = min(self.horizon, ordered[MAX_EXPECTED // 2][1])
        if due < self._wake_at:
            self.changed.set()

    def put_off(self, key: str, due: float) -> None:
        """Look at the entry `key` at `due`, and no sooner."""
        self._expected.pop(key, None)
        self.expect(key, due)

    def expect_all(self) -> None:
        """Note that a scan begins, which passes every reminder to `expect`."""
        self.horizon = math.inf

    def take_due(self, now: float, *, limit: int, but: Iterable[str]) -> list[str]:
        """Remove and return the keys of up to `limit` reminders that are due, at most one of each actor.

        Skips the actors of the keys in `but`: their reminders would only wait, and hold up other actors.
        """
        busy, keys = set(map(_actor_of, but)), list[str]()
        for key, due in self._expected.items():
            if len(keys) < limit and due <= now and (actor := _actor_of(key)) not in busy:
                busy.add(actor)
                keys.append(key)
        for key in keys:
            del self._expected[key]
        return keys

    def needs_scan(self, now: float) -> bool:
        """Return whether reminders may be due that are not in memory, and there is room for them."""
        return self.horizon <= now and len(self._expected) <= MAX_EXPECTED // 4

    def next_after(self, now: float) -> float:
        """Return when the next reminder is due, or the next scan."""
        later = (due for due in (*self._expected.values(), self.horizon) if due > now)
        self._wake_at = min(later, default=math.inf)
        return self._wake_at


def _actor_of(key: str) -> str:
    return key.rpartition("/")[0]
