"""Which nodes take calls to a service."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

import msgspec

from coterie._core.kernel.members import Member
from coterie._core.kernel.membership.membership import Membership

__all__ = ["Endpoint", "MemberDirectory"]


class Endpoint(msgspec.Struct, frozen=True):
    """A node that takes calls to a service."""

    node: str
    """The node's id."""
    address: str
    zone: str = ""
    weight: float = 1.0
    suspected: bool = False
    """Whether other nodes take it for dead: then it is called last."""


class MemberDirectory:
    """The members that take calls, by service.

    The Store says which nodes are members. That other nodes take one of them for dead is only a hint.
    """

    def __init__(self, membership: Membership) -> None:
        self._membership = membership
        self._serving: Mapping[str, Sequence[Endpoint]] | None = None
        self.on_suspicion: list[Callable[[str], None]] = []
        """Each is called with the id of a node that has just become suspected."""
        self.suspected: frozenset[str] = frozenset()

    @property
    def serving(self) -> Mapping[str, Sequence[Endpoint]]:
        """The nodes that take calls, by service: another object whenever anything changes."""
        if self._serving is None:
            self._serving = {
                service: tuple(
                    Endpoint(each.id, each.address, each.zone, each.weight, each.id in self.suspected)
                    for each in members
                )
                for service, members in self._membership.view.serving().items()
            }
        return self._serving

    def suspect(self, ids: frozenset[str]) -> None:
        """Mark the nodes with these ids, and no others, as suspected."""
        if ids != self.suspected:
            new, self.suspected = ids - self.suspected, ids
            self.refresh()
            for id_ in sorted(new):
                for notify in self.on_suspicion:
                    notify(id_)

    def refresh(self) -> None:
        """Read the view of the cluster again at the next use: many changes may come before that."""
        self._serving = None

    def endpoints(self, service: str) -> Sequence[Endpoint]:
        """Return the nodes that take calls to `service`."""
        return self.serving.get(service, ())

    def members(self, service: str) -> Sequence[Member]:
        """Return the members that take calls to `service`, ordered by id."""
        return self._membership.view.serving().get(service, ())

    async def wait_changed(self) -> None:
        """Return at the next change of the view."""
        await self._membership.wait_changed()
