"""Service discovery: derives from the cluster's membership which nodes accept calls to each service."""

from collections.abc import AsyncGenerator, Callable, Collection, Iterator, Mapping, Sequence
from operator import attrgetter

import msgspec

from coterie._core.cluster.members import Announcement, Member, MemberState
from coterie._core.cluster.membership.membership import Membership
from coterie._core.ports.context import current


class Offer(msgspec.Struct, frozen=True):
    """The services that a node hosts, as announced to the other members of the cluster."""

    services: tuple[str, ...] = ()
    methods: int = 0
    """A fingerprint of the node's service methods and their parameters, to tell versions apart."""


OFFER: Announcement[Offer] = Announcement("services", Offer, Offer())


class ServiceEndpoint(msgspec.Struct, frozen=True):
    """A node that takes calls to a service."""

    node: str
    """The node's id."""
    address: str
    suspected: bool = False
    """Whether the node is suspected to be dead, in which case callers prefer other nodes."""


class ServiceDirectory:
    """Maps each service to the cluster members that accept its calls.

    The Store decides which nodes are members. A node that is merely suspected to be dead stays listed.
    `address_of` returns the address under which this process can reach a member.
    """

    def __init__(
        self,
        membership: Membership,
        suspected: Callable[[], Collection[str]] = tuple,
        address_of: Callable[[Member], str] = attrgetter("address"),
    ) -> None:
        self._address_of = address_of
        self._membership = membership
        self._suspected = suspected
        self._serving: Mapping[str, Sequence[ServiceEndpoint]] | None = None

    @property
    def serving(self) -> Mapping[str, Sequence[ServiceEndpoint]]:
        """The endpoints by service. The mapping is replaced on each change, so compare it by identity."""
        if self._serving is None:
            found: dict[str, list[ServiceEndpoint]] = {}
            for member, offer in self._offers():
                endpoint = ServiceEndpoint(
                    member.id, self._address_of(member), member.id in self._suspected()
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
        """Invalidate the cached endpoints. They are rebuilt lazily, because changes come in bursts."""
        self._serving = None

    def endpoints(self, service: str) -> Sequence[ServiceEndpoint]:
        """Return the nodes that take calls to `service`."""
        return self.serving.get(service, ())

    async def wait_changed(self) -> None:
        """Wait until the cluster's membership changes."""
        await self._membership.wait_changed()


class Instance(msgspec.Struct, frozen=True):
    """A node that accepts calls to a service."""

    id: str
    """The node's id, which changes every time the node starts."""
    node: str
    address: str
    """The address at which other nodes call this node."""
    http: str = ""
    """The base URL of the node's HTTP gateway, or an empty string."""


class ServiceInstances:
    """The local node's view of the nodes that accept calls to one service. See `Instances`.

    The view does not change while the Store is unreachable.
    """

    def __init__(self, service: str) -> None:
        self.service: str = service
        """The name of the service."""

    def __repr__(self) -> str:
        return f"Instances({self.service!r})"

    def now(self) -> Sequence[Instance]:
        """Return the instances, ordered by id."""
        members = _directory().members(self.service)
        return [Instance(member.id, member.name, member.address, member.http) for member in members]

    async def watch(self) -> AsyncGenerator[Sequence[Instance]]:
        """Yield the current instances, then again after each change, forever. States may be skipped."""
        last: Sequence[Instance] | None = None
        while True:
            found = self.now()
            if found != last:
                last = found
                yield found
            else:
                await _directory().wait_changed()


def _directory() -> ServiceDirectory:
    return current().bindings[ServiceDirectory]
