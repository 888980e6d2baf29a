"""`Workload`: how many runs a node works on, and whether it takes more."""

from __future__ import annotations

from collections.abc import Sized

from ...ports.usage import Usage

__all__ = ["MAX_RUNS", "Workload"]

MAX_RUNS = 20_000
"""How many runs a node works on. Others wait for a node that has room."""
_MAX_LINGERING = 32
"""Each of them has a watch, and thousands of those would keep any engine busy."""


class Workload:
    """The load of a node that works on `runs`."""

    def __init__(self, runs: Sized) -> None:
        self.leaving: bool = False
        """Whether the node is shutting down, and starts nothing new."""
        self.lingering: int = 0
        """How many waits for a signal keep their run in memory."""
        self._runs = runs

    @property
    def has_room(self) -> bool:
        """Whether the node takes another run."""
        return not self.leaving and len(self._runs) < MAX_RUNS

    @property
    def is_crowded(self) -> bool:
        """Whether the node is close to its limit of runs."""
        return len(self._runs) > 0.9 * MAX_RUNS

    @property
    def may_linger(self) -> bool:
        """Whether another run may wait for a signal in memory."""
        return self.lingering < _MAX_LINGERING and not self.is_crowded

    @property
    def usage(self) -> Usage:
        """How many runs the node works on, and how many it may."""
        return Usage("workflows", "runs", len(self._runs), MAX_RUNS)
