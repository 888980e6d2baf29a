"""`Frontier`: compares sessions with this node's copy of the causal maps.

A session depends on a number of records of a generation, and on dots of the tail. The first is written as a
dot too, with the generation for its writer. Whoever has a change of a tail has all that came before it there.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Collection
from contextlib import suppress

from coterie.errors import CoterieError, NotHereYet
from .session import Dependency
from coterie._core.ports.repeats import Repeats
from ..crdt import Delta
from .follower import Follower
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
    """Waits for what sessions depend on, on the node `name`."""

    def __init__(self, name: str, follower: Follower, counters: Counters, any_map: str) -> None:
        self._name, self._follower, self._replica, self._counters = name, follower, follower.replica, counters
        self._empty_key = f"{any_map}/"  # No program can write it.
        self._time = asyncio.get_running_loop().time
        self._missing_since: tuple[dict[Dependency, float], ...] = {}, {}
        """Those that only clients claim, and the others. So forged tokens cannot crowd out real ones."""
        self._repeats = Repeats()

    def dots(self) -> list[Dependency]:
        """Return dependencies that imply everything in this copy."""
        replica, ahead = self._replica, dict(self._replica.view.ahead)
        if len(ahead) > _MAX_DOTS:
            ahead = {}
            for writer, number in reversed(replica.view.changes):
                ahead.setdefault(writer, number)
                if writer == replica.writer:
                    break
        read = [(replica.logged.generation, replica.logged.head.count)] if replica.logged.generation else []
        return [Dependency(*dot) for dot in (*read, *ahead.items())]

    async def compact(self) -> None:
        """Write an empty change if `dots` would make a long token. It implies all before it."""
        if len(self._replica.view.ahead) > _MAX_DOTS and len(self.dots()) > _MAX_DOTS:
            with suppress(CoterieError):
                await self._replica.write(self._empty_key, lambda entries, dot: (Delta(dot, ()), entries))

    def has(self, needed: Collection[Dependency]) -> bool:
        """Return whether all of `needed` is here, or lost for good."""
        logged, seen = self._replica.logged, self._replica.view.seen
        missing = [
            each
            for each in needed
            if each.number
            > (logged.head.count if each.writer == logged.generation else seen.get(each.writer, 0))
            and each.writer not in logged.head.generations[:-1]
        ]
        generations = {each.writer for each in needed}.intersection(logged.head.generations)
        if not missing or (generations and logged.generation not in generations):
            return True  # A restore ends a session.
        return all([self._is_lost(each) for each in missing])  # noqa: C419 - each has to be noted

    def _is_lost(self, dependency: Dependency) -> bool:
        now, missing = self._time(), self._missing_since[dependency.verified]
        if dependency not in missing and len(missing) >= _MAX_MISSING:
            del missing[next(iter(missing))]
        if now < (due := missing.setdefault(dependency, now) + LOST_AFTER_S):
            return False
        if self._follower.read_at < due:
            self._follower.hurry()
            return False
        self._counters.lost_dependencies += dependency.verified
        if dependency.verified and self._repeats.admit("lost", now):
            _log.warning(
                "a session has seen changes of causal maps that have not reached the engine for a minute, "
                "and goes on without them. Their node is cut off, or has lost its disk. Writes with "
                "durable=True are safe from that"
            )
        return True

    async def wait(self, needed: Collection[Dependency], until: float) -> bool:
        """Like `has`, but wait until a time of the loop's clock."""
        while not self.has(needed):
            if self._time() >= until:
                return False
            with suppress(TimeoutError):
                async with asyncio.timeout_at(min(until, self._time() + _LOOK_S)):
                    await self._replica.changed()
        return True

    def behind(self) -> NotHereYet:
        """Return the error for a session that is ahead of this copy."""
        message = f"{self._name} has not yet received changes that this session has seen"
        return NotHereYet(
            message + ", and cannot reach the engine" * self._follower.is_cut_off,
            hint="try again or use another node; stale=True or the header Coterie-Stale allows stale reads",
        )
