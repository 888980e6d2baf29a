"""Decides whether the writer waits for other processes before it starts the next transaction.

The leader's process gets its results immediately, so it submits more operations in time for the very next
transaction. A follower gets its results over a socket and would only be in time for the transaction after
that, which would halve its throughput. So the writer briefly waits for the processes that it has just
answered, like PostgreSQL's `commit_delay`. If a process submits nothing during that delay, the writer waits
for it less often.

This module is pure logic. `Writer` runs the timer.
"""

from collections.abc import Iterable

_MAX_SKIPS = 64
"""The most times in a row that the writer answers a slow process without waiting for it."""


class CommitDelay:
    """Tracks which processes submit new operations as soon as they get results. Keyed by session."""

    def __init__(self) -> None:
        self.expected: set[str] = set()
        """The sessions that the writer should wait for."""
        self._skips: dict[str, int] = {}
        self._backoff: dict[str, int] = {}

    def answered(self, sessions: Iterable[str]) -> None:
        """Record that results were just sent to `sessions`."""
        for session in sessions:
            skips = self._skips.get(session, 0)
            if skips:
                self._skips[session] = skips - 1
            else:
                self.expected.add(session)

    def submitted(self, session: str) -> None:
        """Record that `session` has submitted an operation."""
        if session in self.expected:
            self.expected.remove(session)
            self._backoff[session] = self._backoff.get(session, 1) // 2

    def time_out(self) -> None:
        """Record that the delay has elapsed, and back off from the sessions that submitted nothing."""
        for session in self.expected:
            backoff = self._skips[session] = max(1, self._backoff.get(session, 0))
            self._backoff[session] = min(_MAX_SKIPS, 2 * backoff)
        self.expected.clear()

    def forget(self, session: str) -> None:
        """Discard the state of a session that has disconnected."""
        self.expected.discard(session)
        self._skips.pop(session, None)
        self._backoff.pop(session, None)
