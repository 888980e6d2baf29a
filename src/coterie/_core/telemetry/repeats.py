"""Rate-limits repeated log lines. No I/O."""

from collections.abc import Hashable


class LogRateLimiter:
    """Admits each key once a minute, and at most `limit` keys a minute.

    Use this for log lines that untrusted clients can trigger at will, so that they cannot flood the
    application's log handlers.
    """

    def __init__(self, limit: int = 100) -> None:
        self._limit = limit
        self._seen: set[Hashable] = set()
        self._until = float("-inf")

    def admit(self, key: Hashable, now: float) -> bool:
        """Return whether to log the line identified by `key`. `now` is in seconds."""
        if now >= self._until:
            self._seen = set()
            self._until = now + 60
        if key in self._seen or len(self._seen) >= self._limit:
            return False
        self._seen.add(key)
        return True
