"""Chooses the few nodes that poll for work that any node could find, such as timers that are due.

If all nodes polled, every node would duplicate the effort of all the others. So a maintenance job has a few
owners, which each node derives from its view of the cluster without sending any messages. Views can differ
briefly, so a maintenance job must be safe to run twice.
"""

import asyncio
from collections import Counter
from collections.abc import Callable, Hashable, Sequence

from ..kernel.runtime import Runtime
from .membership import Member, MemberEvent, MembershipBlock, MemberState

_OWNERS = 3
"""With three owners, one remains if one dies or hangs while another is being restarted."""
_MAX_ROUNDS = 12


class MaintenanceJob:
    """Background work that is owned by the three nodes with the lowest ids, for each `kind` of node.

    Each kind has its own owners, because different kinds of node may be able to do different work. The other
    nodes poll occasionally, in case the owners cannot do the work or cannot reach them.
    """

    def __init__(self, runtime: Runtime, kind: Callable[[Member], Hashable]) -> None:
        self._id = runtime.id
        self._kind = kind
        self._membership = runtime.block(MembershipBlock)
        self._membership.followers.append(self._on_member_event)
        self._surveyed: tuple[list[Member], int] | None = None
        self._spared_by: set[str] = set()
        """If this node is known not to be an owner: the ids of the owners and of this node.

        Only a change to one of these members can make this node an owner.
        """

    @property
    def owners(self) -> Sequence[Member]:
        """The nodes that own this maintenance job."""
        return self._survey()[0]

    @property
    def is_mine(self) -> bool:
        """Whether this node is an owner of the job.

        Also true if the node is missing from its own view of the cluster, since it then cannot tell which
        other nodes would do the job.
        """
        if not self._spared_by and self._id in self._membership.membership.view.members:
            owners, alike = self._survey()
            if alike:
                ids = {each.id for each in owners}
                if self._id not in ids:
                    self._spared_by = {self._id, *ids}
        return not self._spared_by

    @property
    def rounds(self) -> float:
        """How many times an owner polls for each poll by this node, from 1 to 12.

        Until that limit is reached, the other nodes together poll as often as the owners do.
        """
        return 1 if self.is_mine else min(_MAX_ROUNDS, max(1, self._survey()[1] / _OWNERS - 1))

    async def turn(self, round_s: float) -> None:
        """Sleep until this node should poll again. An owner polls every `round_s` seconds."""
        waited = 0
        while waited < self.rounds:
            await asyncio.sleep(round_s)
            waited += 1

    def _survey(self) -> tuple[list[Member], int]:
        """Return the owners, and the number of nodes of the same kind as this node."""
        if self._surveyed is None:
            owners = list[Member]()
            nodes = Counter[Hashable]()
            for member in sorted(self._membership.members, key=lambda each: each.id):
                if member.state is MemberState.SERVING:
                    kind = self._kind(member)
                    nodes[kind] += 1
                    if nodes[kind] <= _OWNERS:
                        owners.append(member)
            me = self._membership.membership.view.members.get(self._id)
            self._surveyed = owners, 0 if me is None else nodes[self._kind(me)]
        return self._surveyed

    def _on_member_event(self, event: MemberEvent) -> None:
        self._surveyed = None
        if event.member.id in self._spared_by:
            self._spared_by.clear()
