"""Evicts members whose process has exited, so that their work can move before their lease expires.

A suspicion alone moves no work, because a node that is slow or cut off from the others may still be working.
A member counts as crashed only if an open connection to it has broken, its port then refuses connections, and
it fails to clear the `doubted` flag on its record in the Store. An evicted member keeps its locks until their
lease expires.
"""

import asyncio
from contextlib import suppress
from functools import partial

from coterie._core.cluster.membership import Member, MembershipBlock, MemberState
from coterie._core.cluster.node_requests import PING
from coterie._core.concurrency.background import Background
from coterie._core.errors import CoterieError, PermissionDenied, Unavailable
from coterie._core.kernel.runtime import Runtime

_PING_S = 0.25


class Failover:
    """Checks whether a member has crashed, when its connection has broken."""

    def __init__(self, runtime: Runtime, block: MembershipBlock, background: Background) -> None:
        self._wire = runtime.ports.wire
        self._membership = block.membership
        self._liveness = block.liveness
        self._background = background
        self._checking: set[str] = set()

    def check(self, id_: str) -> None:
        """Check in the background whether a member has crashed.

        Draining members are skipped, because they refuse calls anyway.
        """
        member = self._membership.view.members.get(id_)
        me = self._membership.me
        if member and member != me and member.state is MemberState.SERVING and id_ not in self._checking:
            self._checking.add(id_)
            self._background.run(f"checking whether {member.name} has crashed", partial(self._check, member))

    async def _check(self, member: Member) -> None:
        with suppress(CoterieError):  # An error is no evidence.
            if await self._is_gone(member):
                self._liveness.report_crash(member.id)
        self._checking.discard(member.id)

    async def _is_gone(self, member: Member) -> bool:
        """Return whether a member's address refuses connections immediately, or now belongs to another node.

        A paused node does not respond at all, so it does not count as gone.
        """
        try:
            async with asyncio.timeout(_PING_S):
                return await PING.ask_at(self._wire, member.address, None, timeout_s=2 * _PING_S) != member.id
        except Unavailable as error:
            # A dying process may still accept a connection, and then reset it. But an unreachable host, or a
            # node that rejects our key or certificate, may well be alive.
            cause = error.__cause__
            if isinstance(cause, OSError):
                return isinstance(cause, (ConnectionError, FileNotFoundError))
            return not isinstance(cause, PermissionDenied)
        except TimeoutError:
            return False
