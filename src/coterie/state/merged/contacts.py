"""`Contacts`: how a node or a mere caller learns who the replicas are, and which of them answer."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from contextlib import suppress

from ...errors import CoterieError
from ...kernel import Runtime
from ...kernel.membership import Member, MembershipBlock
from ...ports.background import cancel_and_wait
from .messenger import Addressed, Messenger
from .peers import Peers
from .roster import Replica, ReplicaState, Roster

__all__ = ["Contacts"]

_REFRESH_S = 2.0


class Contacts:
    """A process that `replicates` hears from its peers all the time. Any other has to ask."""

    def __init__(self, runtime: Runtime, *, replicates: bool) -> None:
        self.roster: Roster = Roster(runtime.name if runtime.node else "")
        self.messenger: Messenger = Messenger(runtime)
        self.peers: Peers = Peers(self.roster)
        self._replicates = replicates
        self._membership = runtime.block(MembershipBlock).membership
        self._time = asyncio.get_running_loop().time
        self._refreshed_at = float("-inf")
        self._members: dict[str, Member] = {}  # At the last refresh.
        self._refreshing = asyncio.Lock()

    def strangers(self) -> list[Member]:
        """Return the members that the roster does not list under their names."""
        ids = {record.id for record in self.roster.records.values()}
        members = self._membership.view.members.values()
        return [each for each in members if each.id not in ids and each.name != self.roster.me]

    def everybody(self) -> list[Addressed]:
        """Return the active replicas and the strangers."""
        known = [each for each in self.roster.records.values() if each.state is ReplicaState.ACTIVE]
        return [*known, *self.strangers()]

    async def exchange_rosters(self, node: Addressed) -> bool:
        """Merge the roster with that of a node, on both sides. Return whether they are equal now."""
        theirs = await self.messenger.ask(node, "roster", list(self.roster.records.values()), list[Replica])
        self.roster.merge(theirs)
        return {each.name: each for each in theirs} == self.roster.records

    async def meet(self, nodes: Iterable[Addressed]) -> bool:
        """Exchange rosters with `nodes`. Return as soon as one has answered, or False if none does."""
        tasks = [asyncio.create_task(self.exchange_rosters(node)) for node in nodes]
        try:
            for task in asyncio.as_completed(tasks):
                with suppress(CoterieError):
                    await task
                    return True
            return False
        finally:
            await cancel_and_wait(tasks)

    async def refresh(self) -> None:
        """On a mere caller, ask the nodes for the roster unless it is recent."""
        members, asked = self._membership.view.members, self._time()
        if not self._replicates and (asked > self._refreshed_at + _REFRESH_S or members != self._members):
            async with self._refreshing:
                if self._refreshed_at < asked:
                    await self.meet(self.everybody())
                    self._refreshed_at, self._members = self._time(), dict(members)
                    self.messenger.channels.retain(each.address for each in self.everybody())

    def is_down(self, record: Replica) -> bool:
        """Return whether a request to a replica would probably fail."""
        if self._replicates:
            return self.peers.is_failing(record.name)
        return record.id not in self._membership.view.members
