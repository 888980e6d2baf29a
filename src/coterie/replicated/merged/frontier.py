"""`Frontier`: compares tokens with this node's copy of the causal maps.

A token depends on a number of records of a generation, and on dots of the tail. The first is written as a
dot too, with the generation for its writer. Whoever has a change of a tail has all that came before it there.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Collection
from contextlib import suppress

from coterie._core.telemetry.repeats import LogRateLimiter
from coterie.errors import CoterieError, NotHereYet

from ..crdt import Delta, Dot
from .follower import ReplicaFollower
from .messenger import Counters

__all__ = ["Frontier"]

_log = logging.getLogger("coterie.replication")

LOST_AFTER_S = 60.0
"""A change that the Log still lacks after this time counts as lost with its disk."""
_MAX_DOTS = 100
"""More dots may not fit into a token."""
_LOOK_S = 0.1
_MAX_MISSING = 10_000


class Frontier:
    """Waits for what tokens depend on, on the node `name`."""

    def __init__(self, name: str, follower: ReplicaFollower, counters: Counters, any_map: str) -> None:
        self._name, self._follower, self._replica, self._counters = name, follower, follower.replica, counters
        self._empty_key = f"{any_map}/"  # No program can write it.
        self._time = asyncio.get_running_loop().time
        self._missing_since: dict[int, float] = {}
        """When each set of dots was first missed, by its hash. The least recently used one comes first."""
        self._repeats = LogRateLimiter()

    def dots(self) -> list[Dot]:
        """Return dependencies that imply everything in this copy."""
        replica, ahead = self._replica, dict(self._replica.view.ahead)
        if len(ahead) > _MAX_DOTS:
            ahead = {}
            for writer, number in reversed(replica.view.changes):
                ahead.setdefault(writer, number)
                if writer == replica.writer:
                    break
        read = [(replica.logged.generation, replica.logged.head.count)] if replica.logged.generation else []
        return [*read, *ahead.items()]

    async def compact(self) -> None:
        """Write an empty change if `dots` would make a long token. It implies all before it."""
        if len(self._replica.view.ahead) > _MAX_DOTS and len(self.dots()) > _MAX_DOTS:
            with suppress(CoterieError):
                await self._replica.write(self._empty_key, lambda entries, dot: (Delta(dot, ()), entries))

    def has(self, needed: Collection[Dot], waits_since: float = math.inf) -> bool:
        """Return whether all of `needed` is here, or lost for good."""
        logged, seen = self._replica.logged, self._replica.view.seen
        missing = frozenset(
            (writer, number)
            for writer, number in needed
            if number > (logged.head.count if writer == logged.generation else seen.get(writer, 0))
            and writer not in logged.head.generations[:-1]
        )
        generations = {writer for writer, _ in needed}.intersection(logged.head.generations)
        if not missing or (generations and logged.generation not in generations):
            return True  # A token from before a restore of the engine requires nothing.
        return self._is_lost(hash(missing), waits_since)

    def _is_lost(self, missing: int, waits_since: float) -> bool:
        now = self._time()
        since = self._missing_since[missing] = min(self._missing_since.pop(missing, now), waits_since)
        if len(self._missing_since) > _MAX_MISSING:
            del self._missing_since[next(iter(self._missing_since))]
        if now < (due := since + LOST_AFTER_S):
            return False
        if self._follower.read_at < due:
            self._follower.hurry()
            return False
        self._counters.lost_dependencies += 1
        if self._repeats.admit("lost", now):
            _log.warning(
                "a token depends on changes of causal maps that have not reached the engine for a minute, "
                "so operations go on without them. Their node is cut off or has lost its disk, or the token "
                "is forged. Writes with durable=True cannot be lost in this way"
            )
        return True

    async def wait(self, needed: Collection[Dot], until: float) -> bool:
        """Like `has`, but wait until a time of the loop's clock."""
        began = self._time()
        while not self.has(needed, began):
            if self._time() >= until:
                return False
            with suppress(TimeoutError):
                async with asyncio.timeout_at(min(until, self._time() + _LOOK_S)):
                    await self._replica.changed()
        return True

    def behind(self) -> NotHereYet:
        """Return the error for a token that is ahead of this copy."""
        message = f"{self._name} has not yet received changes that the token depends on"
        return NotHereYet(
            message + ", and cannot reach the engine" * self._follower.is_cut_off,
            hint="try again or use another node; a read with stale=True returns older data instead",
        )
