"""`Failover`: evicts members whose process has ended, so that their work need not wait for their lease.

A suspicion alone moves nothing: a node that is slow or cut off from the others may still be at work. A member
counts as crashed only if its address refuses connections, and it does not refute a doubt through the Store.
It keeps its locks until their lease ends. A wrong verdict costs time and nothing else: all writes are fenced.
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress
from functools import partial

from ...errors import CoterieError, PermissionDenied, Unavailable
from ...ports.background import Background
from .. import Runtime
from ..membership import Member, Membership, MemberState
from ..node_requests import PING

__all__ = ["Failover"]

_log = logging.getLogger("coterie.detection")
_PING_S = 0.25


class Failover:
    """Checks the members to which a connection was lost, or that have become suspected."""

    def __init__(self, runtime: Runtime, membership: Membership, background: Background) -> None:
        self._wire = runtime.ports.wire
        self._membership = membership
        self._background = background
        self._checking: set[str] = set()

    def check_at(self, address: str) -> None:
        """Check the members with this address. A new node may have that of a dead one."""
        for member in self._membership.view.members.values():
            if member.address == address:
                self.check(member.id)

    def check(self, id_: str) -> None:
        """Find out in the background whether a member has crashed. One that drains refuses calls anyway."""
        member, me = self._membership.view.members.get(id_), self._membership.me
        if member and member != me and member.state is MemberState.SERVING and id_ not in self._checking:
            self._checking.add(id_)
            self._background.run(f"checking whether {member.name} has crashed", partial(self._check, member))

    async def _check(self, member: Member) -> None:
        with suppress(CoterieError):  # It is alive, or the Store is away. At worst, the lease decides.
            if await self._is_gone(member) and await self._membership.doubt(member.id):
                _log.warning("%s has crashed; its work moves to other nodes", member.name)
        self._checking.discard(member.id)

    async def _is_gone(self, member: Member) -> bool:
        """Return whether a member's address refuses at once, or has another node. A paused one is silent."""
        try:
            async with asyncio.timeout(_PING_S):
                return await PING.ask_at(self._wire, member.address, None, timeout_s=2 * _PING_S) != member.id
        except Unavailable as error:
            # A node that refuses a key or a certificate is alive, and the fault may well be this one's.
            return not isinstance(error.__cause__, PermissionDenied)
        except TimeoutError:
            return False
