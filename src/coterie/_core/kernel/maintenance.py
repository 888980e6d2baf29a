"""`MaintenanceJob`: which nodes look for something that any node could find, such as timers that are due.

If all nodes looked, each would pay for what all others do. So a chore has a few owners, which follow from the
view of the cluster and cost no message. Views differ for a moment, so a chore must be safe to do twice.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Hashable, Sequence

from .membership import Member, MemberEvent, MembershipBlock, MemberState
from .runtime import Runtime

__all__ = ["MaintenanceJob"]

_OWNERS = 3
"""With three, one is left when one dies or hangs while another is being restarted."""
_MAX_ROUNDS = 12


class MaintenanceJob:
    """Work that the three nodes with the lowest ids do, for each `kind` of node: kinds may differ in work.

    The others look now and then, in case the owners cannot do the work or cannot reach them.
    """

    def __init__(self, runtime: Runtime, kind: Callable[[Member], Hashable]) -> None:
        self._id = runtime.id
        self._kind = kind
        self._membership = runtime.block(MembershipBlock)
        self._membership.followers.append(self._forget)
        self._surveyed: tuple[list[Member], int] | None = None
        self._spared_by: set[str] = set()
        """If others are known to do it, their ids and this node's: only a change of those can end that."""

    @property
    def owners(self) -> Sequence[Member]:
        """The nodes that do it."""
        return self._survey()[0]

    @property
    def is_mine(self) -> bool:
        """Whether this node does it. One that is not in its own view cannot tell who else would."""
        if not self._spared_by and self._id in self._membership.membership.view.members:
            owners, alike = self._survey()
            if alike and self._id not in (ids := {each.id for each in owners}):
                self._spared_by = {self._id, *ids}
        return not self._spared_by

    @property
    def rounds(self) -> float:
        """How many times an owner looks for each time that this node does: from 1 to 12.

        Up to that limit, all others together look as often as the owners.
        """
        return 1 if self.is_mine else min(_MAX_ROUNDS, max(1, self._survey()[1] / _OWNERS - 1))

    async def turn(self, round_s: float) -> None:
        """Return when this node should look again. An owner does so every `round_s` seconds."""
        waited = 0
        while waited < self.rounds:
            await asyncio.sleep(round_s)
            waited += 1

    def _survey(self) -> tuple[list[Member], int]:
        """Return the owners, and how many nodes are of the kind of this one."""
        if self._surveyed is None:
            owners, nodes = list[Member](), Counter[Hashable]()
            for member in sorted(self._membership.members, key=lambda each: each.id):
                if member.address and member.state is MemberState.SERVING:
                    nodes[kind := self._kind(member)] += 1
                    if nodes[kind] <= _OWNERS:
                        owners.append(member)
            me = self._membership.membership.view.members.get(self._id)
            self._surveyed = owners, 0 if me is None else nodes[self._kind(me)]
        return self._surveyed

    def _forget(self, event: MemberEvent) -> None:
        self._surveyed = None
        if event.member.id in self._spared_by:
            self._spared_by.clear()
