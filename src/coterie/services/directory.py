"""Which nodes take calls to a service."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence

import msgspec

from coterie._core.cluster.members import Announcement, Member, MemberState
from coterie._core.cluster.membership.membership import Membership

__all__ = ["OFFER", "Offer", "ServiceDirectory", "ServiceEndpoint"]


class Offer(msgspec.Struct, frozen=True):
    """What a node tells the others about its services."""

    services: tuple[str, ...] = ()
    methods: int = 0
    """A fingerprint of their methods and parameters."""
    release: str = ""
    weight: float = 1.0


OFFER: Announcement[Offer] = Announcement("services", Offer, Offer())


class ServiceEndpoint(msgspec.Struct, frozen=True):
    """A node that takes calls to a service."""

    node: str
    """The node's id."""
    address: str
    zone: str = ""
    weight: float = 1.0
    suspected: bool = False
    """Whether other nodes take it for dead: then it is called last."""


class ServiceDirectory:
    """The members that take calls, by service.

    The Store says which nodes are members. That other nodes take one of them for dead is only a hint.
    """

    def __init__(self, membership: Membership, suspected: Callable[[], Collection[str]] = tuple) -> None:
        self._membership = membership
        self._suspected = suspected
        self._serving: Mapping[str, Sequence[ServiceEndpoint]] | None = None

    @property
    def serving(self) -> Mapping[str, Sequence[ServiceEndpoint]]:
        """The nodes that take calls, by service: another object whenever anything changes."""
        if self._serving is None:
            found: dict[str, list[ServiceEndpoint]] = {}
            for member, offer in self._offers():
                endpoint = ServiceEndpoint(
                    member.id, member.address, member.zone, offer.weight, member.id in self._suspected()
                )
                for service in offer.services:
                    found.setdefault(service, []).append(endpoint)
            self._serving = {service: tuple(endpoints) for service, endpoints in found.items()}
        return self._serving

    def members(self, service: str) -> Sequence[Member]:
        """Return the members that take calls to `service`, ordered by id."""
        return [member for member, offer in self._offers() if service in offer.services]

    def _offers(self) -> Iterator[tuple[Member, Offer]]:
        for _, member in sorted(self._membership.view.members.items()):
            if member.state is MemberState.SERVING and member.address:
                yield member, OFFER.of(member)

    def refresh(self) -> None:
        """Read the view of the cluster again at the next use: many changes may come before that."""
        self._serving = None

    def endpoints(self, service: str) -> Sequence[ServiceEndpoint]:
        """Return the nodes that take calls to `service`."""
        return self.serving.get(service, ())

    async def wait_changed(self) -> None:
        """Return at the next change of the view."""
        await self._membership.wait_changed()
