"""The timeout of a suspicion, and a node's estimate of its own health. No I/O: time is an input.

Dadgar, Phillips and Currey, "Lifeguard: Local Health Awareness for More Accurate Failure Detection" (DSN
2018).
"""

import math


class Suspicion:
    """The suspicion that a node has failed. Its timeout gets shorter as more nodes confirm it."""

    __slots__ = ("_by", "_enough", "_least_s", "_most_s", "_since", "until")

    def __init__(self, by: str, now: float, *, least_s: float, most_s: float, enough: int) -> None:
        self._by = {by}
        self._since = now
        self._least_s = least_s
        self._most_s = most_s
        self._enough = enough
        self.until: float = self._end()
        """When the suspected node is declared dead."""

    def _end(self) -> float:
        if not self._enough:  # No other node could confirm the suspicion.
            return self._since + self._least_s
        part = math.log(len(self._by)) / math.log(self._enough + 1)
        return self._since + max(self._least_s, self._most_s - (self._most_s - self._least_s) * part)

    def confirm(self, by: str) -> bool:
        """Record that `by` also suspects the node. Return whether that shortens the timeout."""
        if by in self._by or len(self._by) > self._enough:
            return False
        self._by.add(by)
        self.until = self._end()
        return True

    def extend(self, seconds: float) -> None:
        """Extend the timeout by `seconds` in which the local node was paused and could get no refutation."""
        self._since += seconds
        self.until = self._end()


class LocalHealth:
    """A node's estimate of its own health. 0 is healthy, and each point makes its timeouts longer."""

    __slots__ = ("_worst", "score")

    def __init__(self, worst: int) -> None:
        self._worst = worst
        self.score: int = 0

    @property
    def factor(self) -> int:
        """The factor by which timeouts are multiplied."""
        return 1 + self.score

    def worse(self) -> None:
        self.score = min(self.score + 1, self._worst)

    def better(self) -> None:
        self.score = max(self.score - 1, 0)
