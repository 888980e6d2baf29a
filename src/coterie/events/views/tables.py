"""The state of a view: private maps next to the app's own, so that one transaction spans both."""

import math

import msgspec

from coterie import StrongMap
from coterie._core.codec.payloads import PayloadHook
from coterie._core.codec.records import record_decoder
from coterie._core.kernel.runtime import Runtime
from coterie._core.maps.catalog import MapCatalog

from .operators import Buffered, Cell, UserCall
from .windows import ViewPosition

CONTROL = "control"
"""The only key of `ViewTables.control` and of `ViewTables.fired`."""

QUEUE = "-"
"""The key prefix, in `ViewTables.calls`, of the per-key queues of callbacks that an outage has delayed."""

_decode_cell = record_decoder(Cell, "the state of a view")


class Control(msgspec.Struct, frozen=True):
    """Which version of a view is in charge. Every transaction of every version reads this."""

    live: int
    """The version that writes the map and runs the callbacks."""
    successor: int = 0
    """The version that is taking over, or 0. The live version is paused meanwhile."""
    copying: bool = False
    """Whether the map may still hold results of the previous version."""
    oldest: int = 0
    """The oldest version of the view whose state is kept."""
    epoch: int = 0
    """Counts the changes, so that a paused coordinator cannot mistake a later takeover for its own."""


class ViewTimer(msgspec.Struct, array_like=True, omit_defaults=True):
    """An event-time timer. Firing it applies `event` to the state of `key`, or else expires that state."""

    key: str
    event: Buffered | None = None


class ViewTables:
    """The private maps of the view `name`. No map of a program can have a dot in its name."""

    def __init__(self, name: str, payload_hook: PayloadHook) -> None:
        self.control: StrongMap[Control] = StrongMap(f"{name}.control", Control)
        self.fired: StrongMap[str] = StrongMap(f"{name}.fired", str)
        """The last timer whose callbacks have run. Its time excludes `delay_s`, which varies by version."""
        self.calls: StrongMap[list[UserCall]] = StrongMap(
            f"{name}.calls", list[UserCall], payload_hook=payload_hook
        )
        """Deferred callbacks, by timer name or by `QUEUE` plus key. The live version runs them one by one."""
        # The keys of the others are `versioned`.
        self.cells: StrongMap[bytes] = StrongMap(f"{name}.cells", bytes, payload_hook=payload_hook)
        """The encoded `Cell` of each key. A typed map would traverse a long buffer six times per change."""
        self.timers: StrongMap[ViewTimer] = StrongMap(f"{name}.timers", ViewTimer, payload_hook=payload_hook)
        self.positions: StrongMap[ViewPosition] = StrongMap(f"{name}.positions", ViewPosition)
        """Each version's progress in each input partition, by `version/topic/partition`."""
        self.watermarks: StrongMap[float] = StrongMap(f"{name}.watermarks", float)

    def bind(self, runtime: Runtime) -> None:
        """Make the maps usable on a node."""
        for table in vars(self).values():
            runtime.bindings[MapCatalog].bind(table)


def read_cell(stored: bytes | None) -> Cell:
    """Decode the stored state of a view's key, or return an empty `Cell` if there is none."""
    return Cell() if stored is None else _decode_cell(stored)


def versioned(version: int, key: str = "") -> str:
    """Return `key` prefixed with a view's version number. Lower versions sort first."""
    return f"{version:06}/{key}"


def timer(due: float, key: str) -> str:
    """Return the name of the expiry timer for `key`. Names sort by due time, rounded up to a second."""
    return f"{math.ceil(due):012}/k{key}"


def timer_of_event(time: float, partition: int, offset: int) -> str:
    """Return the name of a timer that holds an event. It sorts before expiry timers of the same second."""
    return f"{math.floor(time) + 1:012}/e{time % 1:.6f}/{partition}.{offset:016}"


def earlier(timer: str, seconds: int) -> str:
    """Return the name that a timer would have if it were due `seconds` earlier."""
    return f"{due_of(timer) - seconds:012}/{timer.partition('/')[2]}"


def due_of(timer: str) -> int:
    """Return the due time in a timer's name, or 0 for the empty name."""
    return int(timer.partition("/")[0] or 0)
