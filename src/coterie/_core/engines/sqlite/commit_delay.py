"""Decides whether the writer waits for other processes before it starts the next transaction. Pure.

The process that writes gets its results at once and submits its next operations in time for the very next
transaction. Another process gets its results over a socket and would be in time only for the one after, so
it would have half the throughput. Therefore the writer waits for a moment for the processes that it has just
answered, as PostgreSQL's `commit_delay` does. If a process submits nothing in that moment, the writer waits
for it less often.
"""

from __future__ import annotations

from collections.abc import Iterable

__all__ = ["CommitDelay"]

_MAX_SKIPS = 64
"""The most results that a slow process gets before the writer tries waiting for it again."""


class CommitDelay:
    """Learns which processes, by their sessions, submit operations as soon as they have their results."""

    def __init__(self) -> None:
        self.expected: set[str] = set()
        """The processes to wait for."""
        self._skips: dict[str, int] = {}
        self._backoff: dict[str, int] = {}

    def answered(self, sessions: Iterable[str]) -> None:
        """Note that these processes were just sent results."""
        for session in sessions:
            skips = self._skips.get(session, 0)
            if skips:
                self._skips[session] = skips - 1
            else:
                self.expected.add(session)

    def submitted(self, session: str) -> None:
        """Note that this process has submitted an operation."""
        if session in self.expected:
            self.expected.remove(session)
            self._backoff[session] = self._backoff.get(session, 1) // 2

    def time_out(self) -> None:
        """Note that the moment is over, and the processes that are still expected submitted nothing."""
        for session in self.expected:
            backoff = self._skips[session] = max(1, self._backoff.get(session, 0))
            self._backoff[session] = min(_MAX_SKIPS, 2 * backoff)
        self.expected.clear()

    def forget(self, session: str) -> None:
        """Note that this process has disconnected."""
        self.expected.discard(session)
        self._skips.pop(session, None)
        self._backoff.pop(session, None)
