"""Faults that are aimed at what the program does, rare sites first.

A commit takes a millisecond, so a fault at a random time almost never meets one. These faults are drawn when
the program arrives at a *site*, as with FoundationDB's BUGGIFY. The chance grows with the time since the site
was last visited. So all sites get about as many faults, and a path of recovery that runs once is likely to
get one.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncGenerator, Collection, Sequence
from contextlib import asynccontextmanager
from typing import NamedTuple

from ..storms import Storm
from ..world import CLASSES, World

__all__ = ["AIMED", "FAULTS", "TIME", "Aim", "Hit"]

AIMED = "aimed"
"""The name of this class of faults."""
TIME = "time"
"""The date of a universe and its jumps in time count as a class too."""
FAULTS = (*CLASSES, AIMED, TIME)
"""All classes of faults in the universes of an app."""

_MOST_LIKELY = 0.6
"""Even the rarest site must sometimes be passed, or nothing behind it would ever run."""
_RARE_S = 5.0
"""A site that was not visited for so long is a target in every universe."""
_WHILE_DOWN = 4
"""How much rarer faults are while a host is down. A cluster that is always down shows nothing."""


class Hit(NamedTuple):
    """A fault that the caller has to bring about."""

    action: str
    lasts_s: float
    label: str


class Aim:
    """Decides on aimed faults. A site is a place in the program, such as the maps that a commit changes."""

    def __init__(self, world: World) -> None:
        self.clients: set[str] = set()
        """The hosts that run workloads."""
        self._world = world
        self._storm: Storm | None = None
        self._began_s = self._down_until_s = 0.0
        self._visits: Counter[str] = Counter()
        self._visited_s: dict[str, float] = {}
        self._weights: dict[str, int] = {}
        self._targets: set[str] = set()
        sort = world.tape.stream("swarm/aim")
        self._every_s = sort.choose((2.0, 1.0, 0.5))
        """The mean time between two faults, at least."""
        self._share = sort.choose((1.0, 0.5, 0.3))
        """Which share of the sites are targets. Many bugs show only if all else goes well."""
        delays = world.tape.stream("collide/delays")
        self._delayed = delays.choose((0.0, 0.05, 0.2, 0.5))
        self._longest_delay_s = delays.choose((0.005, 0.05, 0.5))

    @asynccontextmanager
    async def active(self) -> AsyncGenerator[None, None]:
        """Aim within this block. Leaving it ends the faults that still last."""
        async with self._world.storm(0.0, classes=(), most=0) as storm:
            self._storm, self._began_s = storm, self._world.time
            try:
                yield
            finally:
                self._storm = None

    def draw(
        self, host: str, site: str, actions: Sequence[str], *, brief: Collection[str] = ()
    ) -> Hit | None:
        """Return which of `actions` hits `host` at `site` now, if any. Each completes "host ... at site".

        Those in `brief` take no time.
        """
        if self._storm is None:
            return None
        now_s = self._world.time
        unvisited_s = now_s - self._visited_s.get(site, self._began_s)
        self._visited_s[site] = now_s
        self._visits[site] += 1
        if self._visits[site] == 1 and self._world.tape.stream(f"swarm/aim/{site}").chance(self._share):
            self._targets.add(site)
        label = f"aim/{site}/{self._visits[site]}"
        stream = self._world.tape.stream(label)
        every_s = (
            self._every_s * max(1, len(self._targets)) * (_WHILE_DOWN if now_s < self._down_until_s else 1)
        )
        is_target = site in self._targets or unvisited_s > _RARE_S
        if not stream.chance(min(_MOST_LIKELY, unvisited_s / every_s) if is_target else 0.0):
            return None
        action = stream.choose([each for each in actions for _ in range(self._weight(each))])
        lasts_s = 0.0 if action in brief else stream.uniform(0.5, 8.0, calm=4.0)
        self._storm.note(label, AIMED, f"{host} {action} at {site}", lasts_s)
        return Hit(action, lasts_s, label)

    def _weight(self, action: str) -> int:
        """Each universe favours some actions, because others may hide what they would show."""
        if action not in self._weights:
            self._weights[action] = self._world.tape.stream(f"swarm/aim/{action}").choose((1, 1, 10))
        return self._weights[action]

    def delay_s(self, host: str) -> float:
        """Return how long `host` is held up at an operation, so that others overtake it; mostly 0.

        A few such delays at random places find most races (PCT: Burckhardt et al., 2010).
        """
        stream = self._world.tape.stream(f"collide/delays/{host}")
        if self._storm is None or not stream.chance(self._delayed):
            return 0.0
        return stream.spread(self._longest_delay_s / 10, self._longest_delay_s)

    def can_kill(self, host: str) -> bool:
        """Return whether `host` may be killed at an SQL commit. Clients may, because web views run on them.

        At requests to Coterie only nodes are killed, because the responses that clients get are the evidence.
        """
        return self.is_node(host) or host in self.clients

    def is_node(self, host: str) -> bool:
        """Return whether `host` is a node of the cluster."""
        return self._world.members is not None and host in self._world.members.present

    def kill(self, host: str, hit: Hit) -> None:
        """Kill `host`, and start it again after `hit`. Its own code gets as far as its next wait."""
        if self._storm is not None:
            self._world.kill(host)
            self._down_until_s = self._world.time + hit.lasts_s
            self._storm.undo_after(hit.label, hit.lasts_s, lambda: self._world.revive(host))

    def pause(self, host: str, hit: Hit) -> None:
        """Pause `host` while `hit` lasts. Its own code gets as far as its next wait."""
        if self._storm is not None:
            self._world.pause(host)
            self._down_until_s = self._world.time + hit.lasts_s
            self._storm.undo_after(hit.label, hit.lasts_s, lambda: self._world.resume(host))

    def end_of(self, hit: Hit) -> asyncio.Event:
        """Return an event that is set when a fault that was just drawn is over."""
        ended = asyncio.Event()
        if self._storm is not None:
            self._storm.undo_after(hit.label, hit.lasts_s, ended.set)
        return ended
