"""Evicts members whose process has exited, so that their work can move before their lease expires.

A suspicion alone moves no work, because a node that is slow or cut off from the others may still be working.
A member counts as crashed only if its address refuses connections and it fails to clear the `doubted` flag on
its record in the Store. An evicted member keeps its locks until their lease expires. A wrong eviction only
costs time, because all writes are fenced.
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress
from functools import partial

from coterie._core.errors import CoterieError, PermissionDenied, Unavailable
from coterie._core.ports.background import Background
from coterie._core.kernel import Runtime
from coterie._core.kernel.membership import Member, Membership, MemberState
from coterie._core.kernel.node_requests import PING

__all__ = ["Failover"]

_log = logging.getLogger("coterie.detection")
_PING_S = 0.25


class Failover:
    """Checks whether a member has crashed, when its connection is lost or it becomes suspected."""

    def __init__(self, runtime: Runtime, membership: Membership, background: Background) -> None:
        self._wire = runtime.ports.wire
        self._membership = membership
        self._background = background
        self._checking: set[str] = set()

    def check_at(self, address: str) -> None:
        """Check all members with this address. A new node may have the same address as a dead node."""
        for member in self._membership.view.members.values():
            if member.address == address:
                self.check(member.id)

    def check(self, id_: str) -> None:
        """Check in the background whether a member has crashed.

        Draining members are skipped, because they refuse calls anyway.
        """
        member, me = self._membership.view.members.get(id_), self._membership.me
        if member and member != me and member.state is MemberState.SERVING and id_ not in self._checking:
            self._checking.add(id_)
            self._background.run(f"checking whether {member.name} has crashed", partial(self._check, member))

    async def _check(self, member: Member) -> None:
        # On an error, the member is alive or the Store is unreachable. At worst, the lease decides.
        with suppress(CoterieError):
            if await self._is_gone(member) and await self._membership.doubt(member.id):
                _log.warning("%s has crashed; its work moves to other nodes", member.name)
        self._checking.discard(member.id)

    async def _is_gone(self, member: Member) -> bool:
        """Return whether a member's address refuses connections immediately, or now belongs to another node.

        A paused node does not respond at all, so it does not count as gone.
        """
        try:
            async with asyncio.timeout(_PING_S):
                return await PING.ask_at(self._wire, member.address, None, timeout_s=2 * _PING_S) != member.id
        except Unavailable as error:
            # A node that rejects our key or certificate is alive, and the fault may well be on this node.
            return not isinstance(error.__cause__, PermissionDenied)
        except TimeoutError:
            return False
