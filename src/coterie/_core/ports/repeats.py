"""`Repeats`: decides which log lines are written and which are only counted. No I/O."""

from __future__ import annotations

from collections.abc import Hashable

__all__ = ["Repeats"]


class Repeats:
    """Admits each key once a minute, and at most `limit` keys a minute.

    It guards the lines that strangers can cause at will, which must not flood a program's own handlers.
    """

    def __init__(self, limit: int = 100) -> None:
        self._limit = limit
        self._seen: set[Hashable] = set()
        self._until = float("-inf")

    def admit(self, key: Hashable, now: float) -> bool:
        """Return whether to log the line that `key` stands for. `now` is in seconds."""
        if now >= self._until:
            self._seen, self._until = set(), now + 60
        if key in self._seen or len(self._seen) >= self._limit:
            return False
        self._seen.add(key)
        return True
