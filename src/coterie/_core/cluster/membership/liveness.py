"""Decides when a node's runs may move to other nodes: on evidence of its death, or after a long silence.

Moving the runs of a healthy node repeats their steps, which is worse than waiting for a dead node. So:

* *Evidence* is a broken `Lifeline`, or a report from failure detection. The node gets time to object, and is
  then evicted, which leaves a tombstone.
* *Silence* is the expiry of the node's membership lease.
* During an outage of the engine all leases expire, which says nothing about the nodes. So a node believes in
  another's silence only if it has itself been in contact with the engine for all of `lease_s`. That also
  holds for a node that has just started, since it cannot know whether there was an outage. A node whose
  contact keeps breaking waits until its periods of contact add up to twice `lease_s`.
"""

import asyncio
import logging
import math
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import NoReturn

from ...concurrency.background import Background, wait_at_most
from ...errors import CoterieError
from ...kernel.runtime import Runtime
from ...ports.engine import HasLifelines, Lifeline
from ..members import EventKind, Member, MemberEvent, MemberState
from .membership import Membership

_log = logging.getLogger("coterie.membership")

_KEEP_ALIVE_S = 5.0


class EngineContact:
    """Measures for how long a node has renewed its lease without a failure or a gap of `max_gap_s`."""

    def __init__(self, time: Callable[[], float], max_gap_s: float) -> None:
        self._time = time
        self._max_gap_s = max_gap_s
        self.total_s: float = 0.0
        """The sum of all periods of contact."""
        self._since = -math.inf
        self._renewed_at = -math.inf

    def record_renewal(self, succeeded: bool) -> None:
        """Record the result of an attempt to renew the lease."""
        if not succeeded:
            self._renewed_at = -math.inf
            return
        if self._is_broken:
            self._since = self._time()
        else:
            self.total_s += self._time() - self._renewed_at
        self._renewed_at = self._time()

    @property
    def unbroken_s(self) -> float:
        """The seconds since the contact was last broken."""
        return 0.0 if self._is_broken else self._time() - self._since

    @property
    def _is_broken(self) -> bool:
        return self._time() - self._renewed_at > self._max_gap_s


class Liveness:
    """Shows that this node is alive, and finds out which other nodes are not."""

    def __init__(self, runtime: Runtime, membership: Membership, contact: EngineContact) -> None:
        ports = runtime.ports
        self._runtime = runtime
        self._membership = membership
        self._contact = contact
        self._background = Background(ports.entropy.random)
        self._lifeline: Lifeline | None = None
        self._has_lifeline_failed = False
        self._member_joined = asyncio.Event()
        self._missed_at: dict[str, float] = {}
        """For each silent node, `EngineContact.total_s` when this node began to wait for it."""
        self._doubted: set[str] = set()
        """The ids of the nodes whose lifeline is broken, while they have time to object."""

    async def start(self) -> None:
        """Take this node's lifeline, and start watching the others. Call this before the node joins."""
        runtime = self._runtime
        engine = runtime.ports.store_engine
        if isinstance(engine, HasLifelines):
            self._lifeline = engine.lifeline(runtime.app.name, runtime.id)
            await self._hold(self._lifeline)
            self._background.run("watching for crashed nodes", partial(self._watch, self._lifeline))
            keep_alive = partial(self._keep_alive, self._lifeline)
            self._background.every("extending the lease of this node", _KEEP_ALIVE_S, keep_alive)

    async def is_gone(self, id_: str) -> bool:
        """Return whether the runs of a node may move to other nodes."""
        if await self._membership.is_member(id_):
            return False
        if await self._membership.has_tombstone(id_):
            return True
        if self._contact.unbroken_s >= self._runtime.lease_s:
            self._missed_at.pop(id_, None)
            return True
        # A node whose contact keeps breaking must not wait forever.
        missed_at = self._missed_at.setdefault(id_, self._contact.total_s)
        return self._contact.total_s - missed_at >= 2 * self._runtime.lease_s

    def report_crash(self, id_: str) -> None:
        """Evict a node in the background, unless it objects. The caller must have evidence of its death."""
        self._background.run("evicting a crashed node", partial(self._evict_reported, id_))

    def on_member_event(self, event: MemberEvent) -> None:
        """React to a change of the members."""
        if event.kind is EventKind.JOINED:
            self._missed_at.pop(event.member.id, None)
            self._member_joined.set()

    async def leave(self) -> None:
        """Withdraw the lifeline, so that the end of this process is no crash."""
        await self._background.stop()
        if self._lifeline is not None:
            self._lifeline.forget(self._runtime.id)
        if self._lifeline is not None and self._membership.me is not None:
            # Otherwise each node that sees the lifeline end would try to evict this one.
            await self._membership.record_death(self._runtime.id)

    async def close(self) -> None:
        """Stop as a crash would. Idempotent."""
        await self._background.stop()
        if self._lifeline is not None:
            self._lifeline.close()

    async def _hold(self, lifeline: Lifeline) -> None:
        """Try to take the lifeline, and log the first of a series of failures."""
        try:
            await lifeline.hold()
        except CoterieError as error:
            if not self._has_lifeline_failed:
                _log.warning(
                    "cannot set up crash detection, so after a crash, this node's runs may wait for %g s: %s",
                    self._runtime.lease_s,
                    error,
                )
            self._has_lifeline_failed = True
        else:
            self._has_lifeline_failed = False

    async def _keep_alive(self, lifeline: Lifeline) -> None:
        lease = self._membership.lease
        if lease is not None:
            await lifeline.keep_alive(lease.id)

    async def _watch(self, lifeline: Lifeline) -> NoReturn:
        while True:
            self._member_joined.clear()
            await self._hold(lifeline)
            for id_ in await lifeline.find_broken(self._membership.view.members):
                if id_ not in self._doubted:
                    self._doubted.add(id_)
                    self._background.run(
                        "evicting a crashed node", partial(self._evict_broken, id_, lifeline)
                    )
            await wait_at_most(self._member_joined, lifeline.poll_s)

    async def _evict_broken(self, id_: str, lifeline: Lifeline) -> None:
        async def is_still_broken() -> bool:
            return id_ in await lifeline.find_broken(self._membership.view.members)

        member = self._membership.view.members.get(id_)
        with suppress(CoterieError):  # The next poll tries again.
            if await self._membership.doubt(id_, grace_s=lifeline.grace_s, recheck=is_still_broken):
                _log_crash(member)
            lifeline.forget(id_)
        self._doubted.discard(id_)

    async def _evict_reported(self, id_: str) -> None:
        member = self._membership.view.members.get(id_)
        with suppress(CoterieError):  # Then the node's lease decides.
            if await self._membership.doubt(id_):
                _log_crash(member)


def _log_crash(member: Member | None) -> None:
    if member is not None and member.state is MemberState.SERVING:
        _log.warning("%s has crashed; its work moves to other nodes", member.name)
