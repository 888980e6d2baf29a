"""The last writes of a universe, which explain a broken promise."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import NamedTuple

__all__ = ["Write", "Writes"]

_KEPT = 20_000


class Write(NamedTuple):
    """One write to a map, or one SQL statement."""

    time_s: float
    host: str
    subjects: frozenset[str]
    """The keys or the tables that it touches."""
    text: str
    place: str
    """The program's own line, as `file:line in function`."""


class Writes:
    """Keeps the latest writes in order."""

    def __init__(self, time: Callable[[], float]) -> None:
        self._time = time
        self._kept: deque[Write] = deque(maxlen=_KEPT)

    def add(self, host: str, subjects: frozenset[str], text: str, place: str) -> None:
        """Note what `host` has just done. What the observer does says which subjects a promise rests on."""
        self._kept.append(Write(self._time(), host, subjects, text, place))
