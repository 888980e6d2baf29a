"""`Frontier`: checks causal tokens against this node's replica, and supplies the dots for new tokens.

A token holds a position in the Log, and the dots of changes that the Log did not have yet. The position is
encoded like a dot, as (generation, record count). Changes spread in order, so a replica that has a change
also has everything that its writer had seen.

The position alone does not say which dots it covers. So that `compare_tokens` can tell, a token also lists
the last delivered change of a few writers. These *hints* have a negated writer id, and cause no wait.

The hint of the writer `_SEAL` is a keyed digest of the others. The wait for a lost change is timed for each
seal, so a client that guesses a future token cannot make that wait run out in advance.
"""

import asyncio
import hashlib
import logging
import math
from collections.abc import Collection
from contextlib import suppress
from itertools import islice

from coterie._core.telemetry.repeats import LogRateLimiter
from coterie.errors import CoterieError, NotHereYet

from ...crdt import Delta, Dot
from ..peers.messenger import Counters
from ..persistence.follower import ReplicaFollower

_log = logging.getLogger("coterie.replication")

LOST_AFTER_S = 60.0
"""A change that the Log still lacks after this time counts as lost with its disk."""
_MAX_DOTS = 100
"""The number of update ids above which a token is compacted, to stay within its length limit."""
_MAX_HINTS = 16
_SEAL = -1
_POLL_S = 0.1
_MAX_MISSING = 10_000


class Frontier:
    """Waits until this node's replica has the changes that a causal token depends on."""

    def __init__(
        self, name: str, follower: ReplicaFollower, counters: Counters, any_map: str, secret: bytes
    ) -> None:
        self._secret = secret
        self._name = name
        self._follower = follower
        self._replica = follower.replica
        self._counters = counters
        self._empty_key = f"{any_map}/"  # No program can write it.
        self._time = asyncio.get_running_loop().time
        self._missing_since: dict[int, float] = {}
        """When each set of dependencies was first found missing, by the set's hash. This is an LRU cache."""
        self._repeats = LogRateLimiter()

    def dots(self) -> list[Dot]:
        """Return the contents of a token that covers every change in this replica."""
        dots = self._unsealed_dots()
        seal = hashlib.blake2s(repr(dots).encode(), key=self._secret, digest_size=4).digest()
        return [*dots, (_SEAL, int.from_bytes(seal) or 1)] if dots else []

    def _unsealed_dots(self) -> list[Dot]:
        replica = self._replica
        ahead = dict(self._replica.view.ahead)
        if len(ahead) > _MAX_DOTS:
            ahead = {}
            for writer, number in reversed(replica.view.changes):
                ahead.setdefault(writer, number)
                if writer == replica.writer:
                    break
        if not replica.logged.generation:
            return list(ahead.items())
        log_position = replica.logged.generation, replica.logged.head.count
        newest_writers = islice(reversed(replica.logged.seen.items()), _MAX_HINTS)
        hints = [(-writer, number) for writer, number in newest_writers if writer not in ahead]
        return [log_position, *ahead.items(), *hints]

    async def compact(self) -> None:
        """Shorten long tokens by writing an empty change, whose id stands for all changes before it."""
        if len(self._replica.view.ahead) > _MAX_DOTS and len(self._unsealed_dots()) > _MAX_DOTS:
            with suppress(CoterieError):
                await self._replica.write(self._empty_key, lambda entries, dot: (Delta(dot, ()), entries))

    def has(self, needed: Collection[Dot], waits_since: float = math.inf) -> bool:
        """Return whether every change in `needed` is in this replica, or is considered permanently lost."""
        logged = self._replica.logged
        seen = self._replica.view.seen
        missing = set[Dot]()
        for writer, number in needed:
            if writer < 0:
                continue
            reached = logged.head.count if writer == logged.generation else seen.get(writer, 0)
            if number > reached and writer not in logged.head.generations[:-1]:
                missing.add((writer, number))
        generations = {writer for writer, _ in needed}.intersection(logged.head.generations)
        if not missing or (generations and logged.generation not in generations):
            return True  # A token from before a restore of the engine requires nothing.
        seals = {dot for dot in needed if dot[0] == _SEAL}
        return self._is_lost(hash(frozenset(missing | seals)), waits_since)

    def _is_lost(self, missing: int, waits_since: float) -> bool:
        now = self._time()
        since = self._missing_since[missing] = min(self._missing_since.pop(missing, now), waits_since)
        if len(self._missing_since) > _MAX_MISSING:
            del self._missing_since[next(iter(self._missing_since))]
        due = since + LOST_AFTER_S
        if now < due:
            return False
        if self._follower.read_at < due:
            self._follower.request_read()
            return False
        self._counters.lost_dependencies += 1
        if self._repeats.admit("lost", now):
            _log.warning(
                "a token depends on changes of causal maps that have not reached the engine for a minute, "
                "so operations continue without them. Their node is cut off or has lost its disk, or the "
                "token is forged. Writes with durable=True cannot be lost in this way"
            )
        return True

    async def wait(self, needed: Collection[Dot], until: float) -> bool:
        """Wait until the `needed` changes are here or lost. Return False at the loop time `until`."""
        began = self._time()
        while not self.has(needed, began):
            if self._time() >= until:
                return False
            self._follower.request_read()  # Behind a pooler, the next poll may be a second away.
            with suppress(TimeoutError):
                async with asyncio.timeout_at(min(until, self._time() + _POLL_S)):
                    await self._replica.changed()
        return True

    def behind(self) -> NotHereYet:
        """Return the error for a token that is ahead of this replica."""
        message = f"{self._name} has not yet received changes that the token depends on"
        if self._follower.is_cut_off:
            message += ", and cannot reach the engine"
        return NotHereYet(
            message,
            hint="try again or use another node; a read with stale=True returns older data instead",
        )
