"""The state of a view: private maps next to the app's own, so that one transaction spans both."""

from __future__ import annotations

import math

import msgspec

from ...kernel import Runtime
from ...state.strong import StrongMap
from ...state.strong.catalog import Catalog
from .operators import Cell

__all__ = ["CONTROL", "Control", "Position", "Tables", "read_timer", "timer", "versioned"]

CONTROL = "control"
"""The only key of `Tables.control` and of `Tables.fired`."""


class Control(msgspec.Struct, frozen=True):
    """Which version of a view is in charge. Every transaction of every version reads this."""

    live: int
    """The version that writes the map and runs the callbacks."""
    successor: int = 0
    """The version that is taking over, if any. The live one stands still meanwhile."""
    copying: bool = False
    """Whether the map may still hold results of the previous version."""
    oldest: int = 0
    """The state of lower versions is deleted."""
    epoch: int = 0
    """Counts the changes, so that a paused coordinator cannot mistake a later takeover for its own."""


class Position(msgspec.Struct, frozen=True):
    """The progress of a version in one partition."""

    offset: int = 0
    """The offset after the last event that it has applied."""
    newest: float = 0.0
    """The latest event time that it has seen, in seconds since 1970."""


class Tables:
    """The private maps of the view `name`. No map of a program can have a dot in its name."""

    def __init__(self, name: str) -> None:
        self.control: StrongMap[Control] = StrongMap(f"{name}.control", Control)
        self.fired: StrongMap[str] = StrongMap(f"{name}.fired", str)
        """The last timer whose callbacks have run, in whichever version."""
        # The keys of the others are `versioned`.
        self.cells: StrongMap[Cell] = StrongMap(f"{name}.cells", Cell)
        self.timers: StrongMap[bool] = StrongMap(f"{name}.timers", bool)
        self.positions: StrongMap[Position] = StrongMap(f"{name}.positions", Position)
        """By `topic/partition`."""
        self.watermarks: StrongMap[float] = StrongMap(f"{name}.watermarks", float)

    def bind(self, runtime: Runtime) -> None:
        """Make the maps usable on a node."""
        for table in vars(self).values():
            runtime.bindings[Catalog].bind(table)


def versioned(version: int, key: str = "") -> str:
    """Return `key` within the state of one version. Lower versions sort first."""
    return f"{version:06}/{key}"


def timer(due: float, key: str) -> str:
    """Return the timer of a cell. Timers sort by time, and those of a cell within one second are the same."""
    return f"{math.ceil(due):012}/{key}"


def read_timer(text: str) -> tuple[int, str]:
    """Return when a timer is due, and the key of its cell. The empty timer comes before all others."""
    due, _, key = text.partition("/")
    return int(due or 0), key
