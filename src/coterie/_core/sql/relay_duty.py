"""Decides whether this node relays an outbox. That needs no election, because two relays at once are safe.

The newest serving node relays. During a release, only that node is sure to understand the rows of both
versions. Every other node is a *standby*, which looks at the outbox every few seconds. If the outbox stands
still, the standby relays until it notices that another node does. So rows move again soon after a crash,
however long the crashed node remains a member.
"""

import asyncio
from collections.abc import Callable
from typing import NoReturn

from ..cluster.membership import MembershipBlock, MemberState
from ..concurrency.background import wait_at_most
from .binding import TablesBinding
from .relay import Relay

_LOOK_S = 2.5
"""How often a standby looks at the outbox."""
_STALLED_S = 1.0
"""A standby starts to relay if the same row has been first for this long."""


class RelayDuty:
    """Starts and stops this node's relay of one database."""

    def __init__(self, tables: TablesBinding, wakers: set[Callable[[], object]]) -> None:
        self._tables = tables
        self._wakers = wakers
        self._runtime = tables.runtime
        self._membership = tables.runtime.block(MembershipBlock)
        self._members_changed = asyncio.Event()
        self._membership.on_change.append(self._members_changed.set)

    async def run(self) -> NoReturn:
        """Relay whenever this node is needed, until cancelled."""
        while True:
            self._members_changed.clear()
            if self._is_newest or await self._tables.stalled(_STALLED_S) is not None:
                await Relay(self._tables, self._wakers).run(is_standby=lambda: not self._is_newest)
            await self._wait_until_newest(_LOOK_S)

    @property
    def _is_newest(self) -> bool:
        """Whether no serving node has a higher id. Ids begin with the time at which the node started."""
        members = self._membership.membership.view.members.values()
        return not any(each.id > self._runtime.id and each.state is MemberState.SERVING for each in members)

    async def _wait_until_newest(self, timeout_s: float) -> None:
        time = asyncio.get_running_loop().time
        until = time() + timeout_s
        while not self._is_newest and time() < until:
            self._members_changed.clear()
            await wait_at_most(self._members_changed, until - time())
