"""Targeted ("aimed") fault injection: faults hit the program's operations, preferably the rare ones.

A commit takes a millisecond, so a fault at a random time almost never meets one. These faults are drawn when
the program arrives at a *site*, as with FoundationDB's BUGGIFY. The chance grows with the time since the site
was last visited. So all sites get about as many faults, and a path of recovery that runs once is likely to
get one.
"""

import asyncio
from collections import Counter
from collections.abc import AsyncGenerator, Collection, Sequence
from contextlib import asynccontextmanager
from typing import NamedTuple

from ...storms import Storm
from ...world import CLASSES, World

AIMED = "aimed"
"""The name of the fault class whose faults hit a specific operation instead of a random moment."""
TIME = "time"
"""The name of the fault class that picks an unusual start date and skips ahead in time."""
FAULTS = (*CLASSES, AIMED, TIME)
"""All fault classes that `coterie sim --faults` accepts."""

_MAX_PROBABILITY = 0.6
"""The highest probability of a fault at a site. If it always failed, the code after it would never run."""
_RARE_S = 5.0
"""A site that has not been visited for this long may get a fault even if it was not chosen as a target."""
_RARER_WHILE_DOWN = 4
"""Faults are this many times rarer while a host is down, so that the cluster still makes progress."""


class AimedFault(NamedTuple):
    """A fault that was drawn for one operation. The caller of `FaultInjector.draw` must inject it."""

    action: str
    lasts_s: float
    label: str
    """The name of the fault's stream in the random tape."""


class FaultInjector:
    """Decides which operations get a fault. A *site* names a kind of operation, such as a write to a map."""

    def __init__(self, world: World) -> None:
        self.clients: set[str] = set()
        """The hosts that run workloads."""
        self.other_nodes: set[str] = set()
        """The nodes of the further apps, which are not among `world.members`."""
        self._world = world
        self._storm: Storm | None = None
        self._began_s = self._down_until_s = 0.0
        self._visits: Counter[str] = Counter()
        self._visited_s: dict[str, float] = {}
        self._weights: dict[str, int] = {}
        self._targets: set[str] = set()
        settings = world.tape._stream("swarm/aim")
        self._every_s = settings.choose((2.0, 1.0, 0.5))
        """A lower bound on the mean time between two faults."""
        self._target_fraction = settings.choose((1.0, 0.5, 0.3))
        """The fraction of sites that get faults. Many bugs appear only if everything else succeeds."""
        delays = world.tape._stream("collide/delays")
        self._delay_probability = delays.choose((0.0, 0.05, 0.2, 0.5))
        self._longest_delay_s = delays.choose((0.005, 0.05, 0.5))

    @asynccontextmanager
    async def active(self) -> AsyncGenerator[None]:
        """Enable aimed faults within the `async with` block. Leaving it ends all ongoing aimed faults."""
        async with self._world.storm(0.0, classes=(), most=0) as storm:
            self._storm = storm
            self._began_s = self._world.time
            try:
                yield
            finally:
                self._storm = None

    def draw(
        self, host: str, site: str, actions: Sequence[str], *, brief: Collection[str] = ()
    ) -> AimedFault | None:
        """Randomly decide whether this visit of `host` to `site` gets a fault, and return the fault.

        `actions` are the possible faults, as phrases such as "is paused". Those in `brief` have no duration.
        """
        if self._storm is None:
            return None
        now_s = self._world.time
        unvisited_s = now_s - self._visited_s.get(site, self._began_s)
        self._visited_s[site] = now_s
        self._visits[site] += 1
        if self._visits[site] == 1 and self._world.tape._stream(f"swarm/aim/{site}").chance(
            self._target_fraction
        ):
            self._targets.add(site)
        label = f"aim/{site}/{self._visits[site]}"
        stream = self._world.tape._stream(label)
        every_s = self._every_s * max(1, len(self._targets))
        if now_s < self._down_until_s:
            every_s *= _RARER_WHILE_DOWN
        probability = 0.0
        if site in self._targets or unvisited_s > _RARE_S:
            probability = min(_MAX_PROBABILITY, unvisited_s / every_s)
        if not stream.chance(probability):
            return None
        weighted: list[str] = []
        for each in actions:
            weighted += [each] * self._weight(each)
        action = stream.choose(weighted)
        lasts_s = 0.0 if action in brief else stream.uniform(0.5, 8.0, calm=4.0)
        self._storm.note(label, AIMED, f"{host} {action} at {site}", lasts_s)
        return AimedFault(action, lasts_s, label)

    def _weight(self, action: str) -> int:
        """Return a fault's relative frequency. It varies by seed, because one fault can mask another."""
        if action not in self._weights:
            self._weights[action] = self._world.tape._stream(f"swarm/aim/{action}").choose((1, 1, 10))
        return self._weights[action]

    def delay_s(self, host: str) -> float:
        """Return a random delay for an operation of `host`, so that others overtake it. It is often 0.

        A few such delays at random places find most races (PCT: Burckhardt et al., 2010).
        """
        stream = self._world.tape._stream(f"collide/delays/{host}")
        if self._storm is None or not stream.chance(self._delay_probability):
            return 0.0
        return stream.spread(self._longest_delay_s / 10, self._longest_delay_s)

    def can_kill(self, host: str) -> bool:
        """Return whether `host` may be killed at an SQL commit. Clients may, because web views run on them.

        At requests to Coterie only nodes are killed, because the responses that clients get are the evidence.
        """
        return self.is_node(host) or host in self.clients

    def is_node(self, host: str) -> bool:
        """Return whether `host` is a running node of one of the apps."""
        if host in self.other_nodes:
            return bool(self._world.host(host).running)
        return self._world.members is not None and host in self._world.members.present

    def kill(self, host: str, fault: AimedFault) -> None:
        """Kill `host`, and restart it when the fault ends. Running code continues until it next waits."""
        if self._storm is not None:
            self._world.kill(host)
            self._down_until_s = self._world.time + fault.lasts_s
            self._storm.undo_after(fault.label, fault.lasts_s, lambda: self._world.revive(host))

    def pause(self, host: str, fault: AimedFault) -> None:
        """Pause `host` until the fault ends. Running code continues until it next waits."""
        if self._storm is not None:
            self._world.pause(host)
            self._down_until_s = self._world.time + fault.lasts_s
            self._storm.undo_after(fault.label, fault.lasts_s, lambda: self._world.resume(host))

    def end_of(self, fault: AimedFault) -> asyncio.Event:
        """Return an event that is set when a fault that was just drawn is over."""
        ended = asyncio.Event()
        if self._storm is not None:
            self._storm.undo_after(fault.label, fault.lasts_s, ended.set)
        return ended
