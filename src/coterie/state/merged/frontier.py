"""`Frontier`: compares sessions with this node's copy of the causal maps.

Whoever has a change also has all that its writer had before. So the dots that have arrived since this node's
last write stand for its whole copy, however many writers there have been.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Collection
from contextlib import suppress

from ...errors import CoterieError, NotHereYet
from ...kernel.sessions.session import Dependency
from ...ports.repeats import Repeats
from ..crdt import Delta, VersionVector
from .contacts import Contacts
from .history import Numbers
from .registry import Registry
from .roster import CAUSAL, ReplicaState
from .sync import Synchronizer

__all__ = ["Frontier"]

_log = logging.getLogger("coterie.replication")

MAX_DOTS = 16
_COMPACT_EVERY_S = 10.0
"""Empty changes are dots too, so many nodes could otherwise keep each other writing."""
_TOKEN_DOTS = 150
"""More dots than this may not fit into a token, so they are compacted at once."""
_SEARCH_EVERY_S = 0.1
_STEP_S = 2.0
_LOST_FOR_S = 10.0
_MAX_MISSING = 10_000


class Frontier:
    """Waits for what sessions depend on, and finds out when no replica has it."""

    def __init__(self, contacts: Contacts, registry: Registry, sync: Synchronizer, any_map: str) -> None:
        self._roster, self._messenger, self._registry = contacts.roster, contacts.messenger, registry
        self._sync, self._log = sync, sync.log(CAUSAL)
        self._empty_key = f"{any_map}/"  # No program can write it.
        self._time = asyncio.get_running_loop().time
        self._missing: set[Dependency] = set()
        self._lost: dict[Dependency, float] = {}  # Until when each counts as lost.
        self._wanted = asyncio.Event()
        self._compacted_at = float("-inf")
        self._repeats = Repeats()
        self._messenger.serve("causal", object, self._report)

    def dots(self) -> list[Dependency]:
        """Return dependencies that imply everything in this copy."""
        return [Dependency(*dot) for dot in self._log.raised_since(self._log.implied).items()]

    def has(self, needed: Collection[Dependency]) -> bool:
        """Return whether all of `needed` is here or lost for good. If not, start to search for it."""
        if missing := self._lacks(needed):
            full = len(self._missing) >= _MAX_MISSING  # Forged tokens must not crowd out the real ones.
            self._missing.update(each for each in missing if each.verified or not full)
            self._wanted.set()
        return not missing

    def _lacks(self, needed: Collection[Dependency]) -> list[Dependency]:
        seen, lost = self._log.seen, self._lost
        return [
            each
            for each in needed
            if seen.get(each.writer, 0) < each.number and (each not in lost or lost[each] < self._time())
        ]

    async def wait(self, needed: Collection[Dependency], until: float) -> bool:
        """Like `has`, but wait until a time of the loop's clock."""
        vector = VersionVector(each[:2] for each in sorted(needed))
        while not self.has(needed):
            if self._time() >= until:
                return False
            with suppress(TimeoutError):
                async with asyncio.timeout_at(min(until, self._time() + _SEARCH_EVERY_S)):
                    await self._log.wait_for(vector)
        return True

    def behind(self) -> NotHereYet:
        """Return the error for a session that is ahead of this copy."""
        message = f"{self._roster.me} has not yet received changes that this session has seen"
        hint = "try again or use another node; stale=True or the header Coterie-Stale allows stale reads"
        peers = self._sync.peers.items()
        if silent := [name for name, peer in peers if peer.failures and peer.record.declares(CAUSAL)]:
            message += f", and cannot reach {', '.join(silent[:5])}"
            hint += "; if a node is gone for good, run `coterie maps forget`"
        return NotHereYet(message, hint=hint)

    async def compact(self) -> None:
        """Write an empty change if `dots` would make a long token."""
        rested = self._time() > self._compacted_at + _COMPACT_EVERY_S
        if len(self._log.raised_since(self._log.implied)) > (MAX_DOTS if rested else _TOKEN_DOTS):
            with suppress(CoterieError):
                await self._log.write(self._empty_key, lambda entries, dot: (Delta(dot, ()), entries))
            self._compacted_at = self._time()

    async def search(self) -> None:
        """Wait until a session misses changes, and find out whether any replica has them."""
        await self._wanted.wait()
        await asyncio.sleep(_SEARCH_EVERY_S)  # Most of them are on their way.
        missing, self._missing = self._lacks(self._missing), set()
        self._wanted.clear()
        with suppress(CoterieError, TimeoutError):
            async with asyncio.timeout(_STEP_S):
                if missing and (lost := await self._find_lost(missing)):
                    self._declare_lost(lost)

    async def _find_lost(self, missing: list[Dependency]) -> list[Dependency]:
        """Return those that no replica has. Every replica must answer, and all must have the same roster."""
        roster, peers = self._roster, self._sync.peers.values()
        if any(peer.failures and peer.record.state is ReplicaState.ACTIVE for peer in peers):
            return []
        # A stranger enters the roster, so that operators can see and forget it. Its own record outranks this.
        roster.merge(each for each in await self._registry.read() if each.name != roster.me)
        digest, everything = roster.digest, VersionVector()
        for peer in [each for each in self._sync.peers.values() if each.record.declares(CAUSAL)]:
            if peer.record.state is ReplicaState.STOPPED:  # It has handed off its writes, perhaps in vain.
                missing = [each for each in missing if not each.verified]
                continue
            seen, theirs = await self._messenger.ask(peer.record, "causal", None, tuple[Numbers, int])
            if theirs != digest:
                return []
            everything.join(seen)
        await self._log.wait_for(everything)  # The causes of a lost change may have survived.
        return self._lacks(missing)

    def _declare_lost(self, lost: list[Dependency]) -> None:
        now = self._time()
        recent = list(self._lost.items())[-_MAX_MISSING:]
        self._lost = {each: until for each, until in recent if until > now}
        self._lost.update(dict.fromkeys(lost, now + _LOST_FOR_S))
        if real := sum(each.verified for each in lost):
            self._messenger.counters.lost_dependencies += real
            if self._repeats.admit("lost", now):
                _log.warning(
                    "a session has seen changes of causal maps that no replica has, and continues without "
                    "them. A disk was lost or restored, or its node forgotten; write=2 protects against that"
                )

    async def _report(self, _request: object) -> tuple[Numbers, int]:
        self._sync.wake(CAUSAL)
        return self._log.seen, self._roster.digest
