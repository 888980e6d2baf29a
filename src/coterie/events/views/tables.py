"""The state of a view: private maps next to the app's own, so that one transaction spans both."""

from __future__ import annotations

import math

import msgspec

from coterie import StrongMap
from coterie._core.codec.payloads import PayloadHook
from coterie._core.codec.records import record_decoder
from coterie._core.kernel.runtime import Runtime
from coterie._core.maps.catalog import MapCatalog

from .operators import Buffered, Cell, UserCall
from .windows import ViewPosition

__all__ = [
    "CONTROL",
    "QUEUE",
    "Control",
    "ViewTables",
    "ViewTimer",
    "due_of",
    "earlier",
    "read_cell",
    "timer",
    "timer_of_event",
    "versioned",
]

CONTROL = "control"
"""The only key of `ViewTables.control` and of `ViewTables.fired`."""

QUEUE = "-"
"""In `ViewTables.calls`, this and a key name the calls of its events that wait for an outage to end."""

_decode_cell = record_decoder(Cell, "the state of a view")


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


class ViewTimer(msgspec.Struct, array_like=True, omit_defaults=True):
    """When it fires, the cell `key` meets `event`. Without one, the cell expires."""

    key: str
    event: Buffered | None = None


class ViewTables:
    """The private maps of the view `name`. No map of a program can have a dot in its name."""

    def __init__(self, name: str, payload_hook: PayloadHook) -> None:
        self.control: StrongMap[Control] = StrongMap(f"{name}.control", Control)
        self.fired: StrongMap[str] = StrongMap(f"{name}.fired", str)
        """The last timer whose calls any version has made, moved `earlier` by that version's `delay_s`."""
        self.calls: StrongMap[list[UserCall]] = StrongMap(
            f"{name}.calls", list[UserCall], payload_hook=payload_hook
        )
        """Calls that have failed, by timer or by `QUEUE` and key. The live version makes them one by one."""
        # The keys of the others are `versioned`.
        self.cells: StrongMap[bytes] = StrongMap(f"{name}.cells", bytes, payload_hook=payload_hook)
        """See `read_cell`. A map of `Cell` would go through a long buffer six times for each change."""
        self.timers: StrongMap[ViewTimer] = StrongMap(f"{name}.timers", ViewTimer, payload_hook=payload_hook)
        self.positions: StrongMap[ViewPosition] = StrongMap(f"{name}.positions", ViewPosition)
        """By `topic/partition`."""
        self.watermarks: StrongMap[float] = StrongMap(f"{name}.watermarks", float)

    def bind(self, runtime: Runtime) -> None:
        """Make the maps usable on a node."""
        for table in vars(self).values():
            runtime.bindings[MapCatalog].bind(table)


def read_cell(stored: bytes | None) -> Cell:
    """Return the cell that `ViewTables.cells` has for a key, or an empty one."""
    return Cell() if stored is None else _decode_cell(stored)


def versioned(version: int, key: str = "") -> str:
    """Return `key` within the state of one version. Lower versions sort first."""
    return f"{version:06}/{key}"


def timer(due: float, key: str) -> str:
    """Return the timer of a cell. Timers sort by time, and those of a cell within one second are the same."""
    return f"{math.ceil(due):012}/k{key}"


def timer_of_event(time: float, partition: int, offset: int) -> str:
    """Return the timer in which an event waits. It comes before those of cells that are due with it."""
    return f"{math.floor(time) + 1:012}/e{time % 1:.6f}/{partition}.{offset:016}"


def earlier(timer: str, seconds: int) -> str:
    """Return the name that a timer would have if it were due so many seconds earlier."""
    return f"{due_of(timer) - seconds:012}/{timer.partition('/')[2]}"


def due_of(timer: str) -> int:
    """Return when a timer is due. The empty timer comes before all others."""
    return int(timer.partition("/")[0] or 0)
