"""Faults that are aimed at what the program does, rare sites first."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import NamedTuple

from ..storms import Fired
from ..world import World

__all__ = ["Aim", "Hit"]


class Hit(NamedTuple):
    """A fault that the caller has to bring about."""

    action: str
    lasts_s: float


class Aim:
    """Decides on aimed faults. A site is a place in the program, such as the maps that a commit changes."""

    def __init__(self, world: World) -> None:
        self.is_active: bool = False
        self.fired: list[Fired] = []
        self._world = world
        self._seen: Counter[str] = Counter()

    def draw(self, host: str, site: str, actions: Sequence[str]) -> Hit | None:
        """Return which of `actions` hits `host` at `site` now, if any. Each completes "host ... at site"."""
        if not self.is_active:
            return None
        self._seen[site] += 1
        label = f"aim/{site}/{self._seen[site]}"
        stream = self._world.tape.stream(label)
        if not stream.chance(max(0.04, 0.6 / self._seen[site])):
            return None
        hit = Hit(stream.choose(actions), stream.spread(0.5, 8.0, calm=4.0))
        self.fired.append(
            Fired(label, "aimed", self._world.time, hit.lasts_s, f"{host} {hit.action} at {site}")
        )
        return hit
