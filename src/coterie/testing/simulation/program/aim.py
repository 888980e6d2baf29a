"""Faults that are aimed at what the program does, rare sites first."""

from __future__ import annotations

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


class Hit(NamedTuple):
    """A fault that the caller has to bring about."""

    action: str
    lasts_s: float
    label: str


class Aim:
    """Decides on aimed faults. A site is a place in the program, such as the maps that a commit changes."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._storm: Storm | None = None
        self._seen: Counter[str] = Counter()

    @asynccontextmanager
    async def active(self) -> AsyncGenerator[None, None]:
        """Aim within this block. Leaving it undoes the kills and pauses that still last."""
        async with self._world.storm(0.0, classes=(), most=0) as storm:
            self._storm = storm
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
        self._seen[site] += 1
        label = f"aim/{site}/{self._seen[site]}"
        stream = self._world.tape.stream(label)
        if not stream.chance(max(0.04, 0.6 / self._seen[site])):
            return None
        action = stream.choose(actions)
        lasts_s = 0.0 if action in brief else stream.spread(0.5, 8.0, calm=4.0)
        self._storm.note(label, AIMED, f"{host} {action} at {site}", lasts_s)
        return Hit(action, lasts_s, label)

    def can_kill(self, host: str) -> bool:
        """Return whether `host` is a node. Clients are never killed: what they know is the evidence."""
        return self._world.members is not None and host in self._world.members.present

    def kill(self, host: str, hit: Hit) -> None:
        """Kill `host`, and start it again after `hit`. Its own code gets as far as its next wait."""
        if self._storm is not None:
            self._world.kill(host)
            self._storm.undo_after(hit.label, hit.lasts_s, lambda: self._world.revive(host))

    def pause(self, host: str, hit: Hit) -> None:
        """Pause `host` while `hit` lasts. Its own code gets as far as its next wait."""
        if self._storm is not None:
            self._world.pause(host)
            self._storm.undo_after(hit.label, hit.lasts_s, lambda: self._world.resume(host))
