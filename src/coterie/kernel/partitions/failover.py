"""`Failover`: finds members whose process has ended, so that their partitions need not wait for their lease.

A suspicion alone moves nothing: a node that is slow or cut off from the others may still run handlers. A
member counts as crashed only if failure detection suspects it, its address refuses connections, and it does
not delete a marker in the Store in time. It keeps its membership and its locks until its lease ends.
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress
from functools import partial

from ...errors import CoterieError, Unavailable
from ...ports.background import Background
from ...ports.store import ABSENT, Change, Check, Commit, Put
from .. import Runtime
from ..membership import Member, MembershipBlock
from ..questions import PING
from .keys import GroupKeys

__all__ = ["Failover"]

_log = logging.getLogger("coterie.sharding")
_CRASHED = b"crashed"
"""The value of a marker that was not deleted in time. Until then it is empty."""
_PING_S = 0.25
_REFUTE_SHARE = 0.1
"""The part of a lease that a member has to delete its marker."""


class Failover:
    """Checks suspected members, and refutes suspicions against this node."""

    def __init__(self, runtime: Runtime, keys: GroupKeys, background: Background) -> None:
        self.crashed: set[str] = set()
        """The ids of the members whose partitions are free."""
        self._runtime = runtime
        self._store = runtime.ports.store
        self._prefix = keys.suspects
        self._background = background
        self._membership = runtime.block(MembershipBlock).membership

    def apply(self, marker: Change) -> None:
        """Take a change of a marker from the watch."""
        id_ = marker.key.removeprefix(self._prefix)
        if marker.value == _CRASHED:
            self.crashed.add(id_)
        else:
            self.crashed.discard(id_)
        if marker.value is not None and id_ == self._runtime.id:
            self._background.run("refuting a suspicion", self._refute)

    async def _refute(self) -> None:
        await self._store.commit(Commit((), (self._prefix + self._runtime.id,)))

    def suspect(self, id_: str) -> None:
        """Find out in the background whether a member has crashed."""
        member = self._membership.view.members.get(id_)
        if member is not None and member.subscriptions and id_ not in self.crashed:
            self._background.run(f"checking whether {member.name} has crashed", partial(self._check, member))

    async def _check(self, member: Member) -> None:
        key = self._prefix + member.id
        # Another node checks it, it is alive, or the Store is away. At worst, the lease decides.
        with suppress(CoterieError):
            if await self._is_gone(member) and (lease := await self._membership.lease_of(member.id)):
                version = await self._store.commit(Commit((Put(key, b"", lease),), (), (Check(key, ABSENT),)))
                await asyncio.sleep(_REFUTE_SHARE * self._runtime.lease_s)
                await self._store.commit(Commit((Put(key, _CRASHED, lease),), (), (Check(key, version),)))
                _log.warning("%s has crashed; its partitions move to other nodes", member.name)

    async def _is_gone(self, member: Member) -> bool:
        """Return whether a member's address refuses at once, or has another node. A paused one is silent."""
        wire = self._runtime.ports.wire
        try:
            async with asyncio.timeout(_PING_S):
                return await PING.ask_at(wire, member.address, None, timeout_s=2 * _PING_S) != member.id
        except Unavailable:
            return True
        except TimeoutError:
            return False
