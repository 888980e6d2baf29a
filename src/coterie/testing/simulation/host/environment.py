"""The machine as a simulated process sees it: clocks, entropy, host name and process id."""

import itertools
import random
from concurrent.futures import Future
from typing import Any, NamedTuple

from coterie._core.system import SystemClock

from ..loop.loop import VirtualLoop
from ..network.fabric import Fabric
from ..network.sockets import Descriptors
from ..network.stack import Stack
from .files import Files

_identities = itertools.count(1)


class Stretch(NamedTuple):
    """A period, in true time, during which a host's clock kept the same offset and drift settings."""

    begin_s: float
    end_s: float
    first_ahead_s: float
    """How far the wall clock was ahead of true time at the beginning."""
    last_ahead_s: float
    """How far the wall clock was ahead of true time at the end. The skew changes linearly in between."""


class LockWait(NamedTuple):
    """A wait for a lock, at a line of the program."""

    lock: object
    place: str
    since_s: float


class HostClock:
    """The clocks of one machine. True time is that of the loop, from 0.

    `drift_ppm` (parts per million) makes the wall and monotonic clocks run fast or slow. `offset_s` shifts
    the wall clock. Timers follow true time.
    """

    __slots__ = (
        "_base_monotonic_s",
        "_base_s",
        "_base_wall_s",
        "_began",
        "_loop",
        "_past",
        "_rate",
        "offset_s",
        "was_read",
    )

    def __init__(self, loop: VirtualLoop) -> None:
        self._loop = loop
        self.offset_s: float = 0.0
        self.was_read: bool = False
        """Whether the program has asked for the date or the time of day."""
        self._rate = 1.0
        self._base_s = 0.0
        self._base_monotonic_s = 0.0
        self._base_wall_s = 0.0
        self._past: list[Stretch] = []
        self._began = (0.0, 0.0)
        """When the clock was last set, and how far the wall clock was ahead of true time then."""

    @property
    def drift_ppm(self) -> float:
        return (self._rate - 1.0) * 1e6

    def wall(self) -> float:
        """Return seconds since 1970-01-01 UTC, as this machine believes."""
        return self._loop.epoch_s + self._since_epoch_s() + self.offset_s

    def _since_epoch_s(self) -> float:
        return self._base_wall_s + (self._loop.time() - self._base_s) * self._rate

    def monotonic(self) -> float:
        """Return the seconds since the simulation began, including this host's drift."""
        return self._base_monotonic_s + (self._loop.time() - self._base_s) * self._rate

    def without_jumps(self) -> SystemClock:
        """Return a clock whose monotonic time omits `VirtualLoop.jump`s, so that a jump expires no lease."""
        clock = SystemClock()
        clock.monotonic = lambda: self.monotonic() - self._loop.jumped_s
        return clock

    def set(self, *, offset_s: float | None = None, drift_ppm: float | None = None) -> None:
        """Jump the wall clock to an offset from true time, or change the rate from here on."""
        self._past.append(self._stretch())
        if drift_ppm is not None:
            now = self._loop.time()
            wall = self._since_epoch_s()
            self._base_monotonic_s = self.monotonic()
            self._base_wall_s = wall
            self._base_s = now
            self._rate = 1.0 + drift_ppm / 1e6
        if offset_s is not None:
            # Setting a clock also removes what its drift has added up to.
            self._base_wall_s = self._base_s
            self._base_wall_s += (self._loop.time() - self._base_s) * (1.0 - self._rate)
            self.offset_s = offset_s
        self._began = (self._loop.time(), self._ahead_s())

    def stretches(self) -> tuple[Stretch, ...]:
        """Return the history of the wall clock's skew from true time, oldest first."""
        return (*self._past, self._stretch())

    def _stretch(self) -> Stretch:
        begin_s, ahead_s = self._began
        return Stretch(begin_s, self._loop.time(), ahead_s, self._ahead_s())

    def _ahead_s(self) -> float:
        return self._since_epoch_s() + self.offset_s - self._loop.time()


class Environment:
    """One simulated process's view of its machine: clocks, entropy, network, files and signals.

    The test's own code, outside all hosts, has an environment too, but uses the real files.
    """

    def __init__(self, descriptors: Descriptors, stack: Stack, name: str, number: int) -> None:
        """Only Coterie calls this constructor."""
        self.descriptors = descriptors
        self.fabric: Fabric = descriptors.fabric
        self.stack = stack
        self.loop: VirtualLoop = stack.loop
        self.hostname: str = stack.name
        self.pid: int = 1000 + number
        self.is_world: bool = number == 0
        self.identity: int = next(_identities)
        """A number that is unique among the environments of all simulations in this interpreter."""
        self.unobserved_futures: dict[Future[Any], None] = {}
        """The thread pool futures whose result the program has never retrieved, watched or cancelled."""
        self._lock_waits: dict[object, LockWait] = {}
        """The current waits for locks, by waiting thread or task."""
        self.executors: dict[object, Any] = {}
        """This process's thread pools, by the shared pool that each replaces. None is the loop's default."""
        self.clock: HostClock = HostClock(self.loop)
        self.files: Files | None = None
        self.signals: dict[int, object] = {}
        """The handler of each signal: a function, or an event loop callback with its arguments."""
        self.random: random.Random = random.Random(self.fabric.tape._stream(f"entropy/{name}").seed())  # noqa: S311 - repeatable is the point

    def entropy(self, size: int) -> bytes:
        """Return `size` seeded random bytes, in place of `os.urandom`."""
        return self.random.randbytes(size)
